//! Lists the systemd units with which distributions maintain themselves, such as package updates and log rotation.
//!
//! No test asks for this background work, and it often needs the internet. So the health check, which searches a
//! guest's logs for problems, ignores failures of these units. The snapshot helper, which stops a guest's timers while
//! it is saved, restarts theirs only once the guest is idle, to save CPU time, and not at all during a crash test.

/// A regular expression for the unit names, without `.timer` or `.service`. It must mean the same in Rust, Python and
/// grep.
pub(crate) const UNITS: &str = "(apt-daily|apt-daily-upgrade|apt-listchanges|dnf-.*|dpkg-db-backup|e2scrub_all|esm-cache|fstrim|\
    fwupd-refresh|logrotate|man-db|mlocate-updatedb|motd-news|packagekit-.*|plocate-updatedb|snapd[.].*|sysstat-.*|\
    systemd-tmpfiles-clean|ua-timer|unbound-anchor|update-notifier-.*|xfs_scrub_all)";
