//! Owns the names of the units by which distributions maintain themselves. No test asked for their work.

/// A regular expression for their names, without `.timer` or `.service`. Rust, Python and grep read it alike.
pub(crate) const UNITS: &str = "(apt-daily|apt-daily-upgrade|apt-listchanges|dnf-.*|dpkg-db-backup|e2scrub_all|esm-cache|fstrim|\
    fwupd-refresh|logrotate|man-db|mlocate-updatedb|motd-news|packagekit-.*|plocate-updatedb|snapd[.].*|sysstat-.*|\
    systemd-tmpfiles-clean|ua-timer|unbound-anchor|update-notifier-.*|xfs_scrub_all)";
