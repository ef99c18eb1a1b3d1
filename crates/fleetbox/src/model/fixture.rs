//! Defines [`Fixture`], a read-only copy of a host directory in a guest, and validates its paths.
//!
//! [`FixtureSpec`] is the form that a VM's record stores. The checks only examine the text of the paths, and never the
//! host's files. Live mounts use the same checks.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::value::PathPair;
use crate::model::spec::DEFAULT_USER;

/// The maximum number of fixtures per VM. Each needs a drive, and every backend has room for this many.
pub(crate) const FIXTURES_MAX: usize = 16;
/// The maximum length of a guest path. A restored guest receives the path in hexadecimal, and it must fit into one
/// Ethernet frame.
const GUEST_PATH_BYTES_MAX: usize = 512;
/// The maximum length of one path component on Linux.
const COMPONENT_BYTES_MAX: usize = 255;
/// Directories that a fixture must not replace. Most of them can contain a fixture.
const SYSTEM_DIRS: &[&str] = &[
    "/bin", "/boot", "/dev", "/etc", "/home", "/lib", "/lib32", "/lib64", "/libx32", "/proc",
    "/root", "/run", "/sbin", "/sys", "/tmp", "/usr", "/var",
];
/// The guest kernel's virtual file systems, in which no mount point can be created.
const KERNEL_FILE_SYSTEMS: &[&str] = &["/dev", "/proc", "/sys"];

/// A host directory that is made available read-only in a guest.
///
/// Each time the VM starts, the directory is packed into a read-only file system, which the guest mounts before logins
/// are possible. In the guest, everything is owned by root, with mode 0444 for regular files and 0555 for directories.
///
/// Symbolic links, hard links, timestamps and holes in sparse files are preserved; other attributes are not. File names
/// may contain arbitrary bytes. The VM fails to start if the directory contains anything other than files, directories
/// and symbolic links, such as a socket.
///
/// ```
/// use fleetbox::Fixture;
///
/// let site = Fixture::new("tests/site", "/srv/site");
/// let tools = Fixture::new("target/debug", "/opt/tools").preserve_modes();
/// assert_eq!("target/debug:/opt/tools:modes".parse::<Fixture>().unwrap(), tools);
/// assert_eq!(Fixture::from(("tests/site", "/srv/site")), site);
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Fixture {
    host: PathBuf,
    guest: String,
    preserve_modes: bool,
}

impl Fixture {
    /// Creates a fixture that mounts the directory `host` at the absolute path `guest`. A relative `host` path is
    /// resolved against the working directory. Both paths are validated when the VM starts.
    pub fn new(host: impl Into<PathBuf>, guest: impl Into<String>) -> Self {
        Self { host: host.into(), guest: guest.into(), preserve_modes: false }
    }

    /// Preserves permission bits, so that executables can be run. Files that only their owner can read are then
    /// readable only by root. Set-user-ID, set-group-ID and sticky bits are not preserved.
    #[must_use]
    pub fn preserve_modes(self) -> Self {
        Self { preserve_modes: true, ..self }
    }

    /// Returns the host directory as it was specified. The path is absolute if the fixture comes from an existing VM.
    pub fn host(&self) -> &Path {
        &self.host
    }

    /// Returns the mount point in the guest.
    pub fn guest(&self) -> &str {
        &self.guest
    }

    /// Whether files and directories keep their permission bits.
    #[must_use]
    pub fn preserves_modes(&self) -> bool {
        self.preserve_modes
    }
}

impl<H: Into<PathBuf>, G: Into<String>> From<(H, G)> for Fixture {
    fn from((host, guest): (H, G)) -> Self {
        Self::new(host, guest)
    }
}

/// Parses `HOST:GUEST`, or `HOST:GUEST:modes` to [preserve modes](Fixture::preserve_modes). The two paths are split at
/// the last `:/`. Docker's `ro` and `z` options are accepted, but `rw` is rejected.
impl FromStr for Fixture {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        let pair = PathPair::fixture(text).map_err(|refused| {
            Error::new(ErrorKind::InvalidPath, format!("the fixture {text:?} is {refused}"))
                .hint(refused.hint.unwrap_or_default())
        })?;
        Ok(Self { preserve_modes: pair.has("modes"), ..Self::new(pair.host, pair.guest) })
    }
}

/// A fixture in its VM's record. It does not change after the VM is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FixtureSpec {
    /// The host directory. If this path is empty, the fixture has no content.
    pub host: PathBuf,
    /// The mount point in the guest. If it is empty, the drive is a [placeholder](Self::blank), and is not mounted.
    pub guest: String,
    pub preserve_modes: bool,
}

impl FixtureSpec {
    /// Converts a user's fixture, making its host path absolute and normalizing its guest path.
    pub(crate) fn of(fixture: Fixture) -> Self {
        let Fixture { host, guest, preserve_modes } = fixture;
        Self { host: super::spec::absolute(host), guest: tidy(&guest), preserve_modes }
    }

    /// Converts back to the public type. Returns `None` for a placeholder drive.
    pub(crate) fn asked(&self) -> Option<Fixture> {
        if self.is_blank() {
            return None;
        }
        let Self { host, guest, preserve_modes } = self.clone();
        Some(Fixture { host, guest, preserve_modes })
    }

    /// Creates a placeholder drive. A *golden snapshot*, which is taken after a first boot and then shared, contains
    /// these empty drives, because a VM must be restored with the devices that it was saved with. Each restored VM
    /// fills them with its own fixtures.
    pub(crate) fn blank() -> Self {
        Self { host: PathBuf::new(), guest: String::new(), preserve_modes: false }
    }

    pub(crate) fn is_blank(&self) -> bool {
        self.guest.is_empty()
    }

    /// If this fixture is mounted inside `other`, returns the path components from `other`'s mount point to this one.
    pub(crate) fn inside(&self, other: &FixtureSpec) -> Option<Vec<&str>> {
        let rest = self.guest.strip_prefix(&other.guest)?.strip_prefix('/')?;
        Some(rest.split('/').collect())
    }
}

/// Validates the number and the paths of a VM's fixtures.
pub(super) fn check(fixtures: &[FixtureSpec]) -> Result<()> {
    if fixtures.len() > FIXTURES_MAX {
        return Err(Error::refused(
            format!("too many fixtures: {} (the maximum is {FIXTURES_MAX})", fixtures.len()),
            "put several directories into one fixture",
        ));
    }
    for (index, fixture) in fixtures.iter().enumerate() {
        // A placeholder has neither path. An empty guest path alone is the user's mistake.
        if fixture.is_blank() && fixture.host.as_os_str().is_empty() {
            continue;
        }
        check_host_path("fixture", &fixture.host)?;
        check_guest_path("fixture", &fixture.guest)?;
        if fixtures[..index].iter().any(|earlier| earlier.guest == fixture.guest) {
            let guest = fixture.guest.escape_debug();
            return Err(Error::refused(
                format!("there are two fixtures at \"{guest}\" in the guest"),
                "give each fixture a different guest path",
            ));
        }
    }
    Ok(())
}

/// Checks that a host path is not empty, and is UTF-8 so that a record can store it. `noun` is "fixture" or "mount".
pub(super) fn check_host_path(noun: &str, host: &Path) -> Result<()> {
    let problem = if host.as_os_str().is_empty() {
        "is empty"
    } else if host.to_str().is_none() {
        "is not valid UTF-8"
    } else {
        return Ok(());
    };
    let shown = host.to_string_lossy();
    Err(Error::new(
        ErrorKind::InvalidPath,
        format!("the {noun}'s host path \"{}\" {problem}", shown.escape_debug()),
    )
    .hint("specify the path of a directory"))
}

/// Checks that a guest can mount a directory at this path without breaking itself. `noun` is "fixture" or "mount".
pub(super) fn check_guest_path(noun: &str, guest: &str) -> Result<()> {
    let contains_path = |dir: &&&str| Path::new(guest).starts_with(dir);
    let home = format!("/home/{DEFAULT_USER}");
    let problem = if !guest.starts_with('/') {
        "is not absolute".to_owned()
    } else if guest.contains(char::is_control) || guest.ends_with([' ', '\\']) {
        // The path is written into a line of a systemd unit, which cannot represent these (systemd.syntax(7)).
        "contains a control character, or ends with a space or backslash".to_owned()
    } else if guest.len() > GUEST_PATH_BYTES_MAX {
        format!("is longer than {GUEST_PATH_BYTES_MAX} bytes")
    } else if guest.split('/').any(|name| name.len() > COMPONENT_BYTES_MAX) {
        format!("contains a name of more than {COMPONENT_BYTES_MAX} bytes")
    } else if guest.split('/').any(|name| name == "." || name == "..") {
        "contains . or ..".to_owned()
    } else if guest == "/" || SYSTEM_DIRS.contains(&guest) || guest == home {
        "is a directory the guest needs for itself".to_owned()
    } else if let Some(dir) = KERNEL_FILE_SYSTEMS.iter().find(contains_path) {
        format!("is in {dir}, where directories cannot be created")
    } else if Path::new(guest).starts_with(format!("{home}/.ssh")) {
        "is reserved for the guest's SSH key".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(
        ErrorKind::InvalidPath,
        format!("the {noun}'s guest path \"{}\" {problem}", guest.escape_debug()),
    )
    .hint("use a dedicated absolute path, such as /srv/data"))
}

/// Removes repeated and trailing slashes from an absolute path.
pub(crate) fn tidy(guest: &str) -> String {
    if !guest.starts_with('/') {
        return guest.to_owned();
    }
    let names: Vec<&str> = guest.split('/').filter(|name| !name.is_empty()).collect();
    format!("/{}", names.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(fixtures: &[(&str, &str)], kind: ErrorKind, word: &str) {
        let specs: Vec<_> =
            fixtures.iter().map(|fixture| FixtureSpec::of(Fixture::from(*fixture))).collect();
        let error = check(&specs).unwrap_err();
        assert_eq!(error.kind(), kind, "{fixtures:?}");
        assert!(error.report().contains(word), "no {word} in {}", error.report());
        assert!(error.hint_text().is_some());
        assert!(!error.report().chars().any(|c| c.is_control() && c != '\n'), "{fixtures:?}");
    }

    #[test]
    fn paths_a_guest_cannot_give_are_refused() {
        for (guest, word) in [
            ("", "not absolute"),
            ("srv", "not absolute"),
            ("./srv", "not absolute"),
            ("/", "needs for itself"),
            ("//", "needs for itself"),
            ("/etc", "needs for itself"),
            ("/etc/", "needs for itself"),
            ("/home/fleetbox", "needs for itself"),
            ("/home/fleetbox/.ssh", "SSH key"),
            ("/proc/x", "in /proc"),
            ("/srv/../etc", "contains . or .."),
            ("/srv/./x", ". or .."),
            ("/srv/\u{1b}[2J", "control"),
            ("/a\0b", "control"),
            ("/a\nb", "control"),
            ("/srv/a ", "ends with a space"),
            ("/srv/a\\", "backslash"),
        ] {
            refused(&[("/host", guest)], ErrorKind::InvalidPath, word);
        }
        refused(&[("/host", &format!("/{}", "x".repeat(256)))], ErrorKind::InvalidPath, "255");
        refused(&[("/host", &"/x".repeat(300))], ErrorKind::InvalidPath, "512");
        refused(&[("", "/srv")], ErrorKind::InvalidPath, "is empty");
    }

    #[test]
    fn a_host_path_that_no_record_can_hold_is_refused() {
        use std::os::unix::ffi::OsStrExt;
        let host = Path::new(std::ffi::OsStr::from_bytes(b"/h\xff"));
        let error = check(&[FixtureSpec::of(Fixture::new(host, "/srv"))]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidPath);
    }

    #[test]
    fn two_at_one_path_and_too_many_are_refused() {
        refused(&[("/a", "/srv/x"), ("/b", "/srv//x/")], ErrorKind::InvalidSpec, "/srv/x");
        let many: Vec<String> = (0..=FIXTURES_MAX).map(|n| format!("/srv/{n}")).collect();
        let many: Vec<_> = many.iter().map(|guest| ("/a", guest.as_str())).collect();
        refused(&many, ErrorKind::InvalidSpec, "the maximum is 16");
    }

    #[test]
    fn odd_but_possible_paths_are_taken() {
        let long = format!("/{}", "x".repeat(255));
        for guest in
            ["/srv/a b", "/a:b", "/a\\b\"'#%", "/usr/x", "/etc/x", "/\u{e4}", "/home/x", &long]
        {
            check(&[FixtureSpec::of(Fixture::new("/host", guest))]).unwrap();
        }
    }

    #[test]
    fn text_is_cut_where_the_guests_path_begins() {
        for (text, host, guest, modes) in [
            ("a:/b", "a", "/b", false),
            ("./a:b:/c:d", "./a:b", "/c:d", false),
            ("/a:/b:modes", "/a", "/b", true),
            ("a:b", "a", "b", false),
        ] {
            let fixture: Fixture = text.parse().unwrap();
            let asked = Fixture { preserve_modes: modes, ..Fixture::new(host, guest) };
            assert_eq!(fixture, asked, "{text}");
        }
        for bad in ["", "a", "/a/b", "a:modes"] {
            let error = bad.parse::<Fixture>().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidPath, "{bad}");
        }
    }

    #[test]
    fn one_fixture_may_lie_in_another() {
        let at = |guest: &str| FixtureSpec::of(Fixture::new("/host", guest));
        assert_eq!(at("/srv/a/b").inside(&at("/srv")), Some(vec!["a", "b"]));
        assert_eq!(at("/srv2").inside(&at("/srv")), None);
        assert_eq!(at("/srv").inside(&at("/srv")), None);
    }
}
