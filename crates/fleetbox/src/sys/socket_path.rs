//! Provides a short path for a Unix socket whose real path is too long. A socket address holds only about 100 bytes
//! (unix(7)), and a path in the state directory can be longer. Callers create and remove the socket themselves.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::system::files::ShortPath;

/// The size of `sockaddr_un.sun_path` without its final NUL, in bytes: 107 on Linux, 103 on macOS.
const ADDRESS_BYTES_MAX: usize =
    size_of::<libc::sockaddr_un>() - std::mem::offset_of!(libc::sockaddr_un, sun_path) - 1;

/// A path that fits in a socket address. It is only valid while this value exists.
pub(crate) struct SocketPath {
    path: PathBuf,
    /// Keeps the directory descriptor or temporary directory behind a shortened path alive.
    _dir: Option<Box<dyn Send + Sync>>,
}

impl SocketPath {
    /// Returns `path` itself if it fits, and otherwise a short alias for the same location. The alias may only work in
    /// this process.
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        if path.as_os_str().len() <= ADDRESS_BYTES_MAX {
            return Ok(Self { path: path.to_owned(), _dir: None });
        }
        let short = ShortPath::to(dir)?;
        Ok(Self { path: short.path.join(name), _dir: Some(Box::new(short)) })
    }

    /// Chooses the path for a new socket that another process will connect to: `path` itself if it fits, and otherwise
    /// a path in a private temporary directory.
    pub(crate) fn for_vmm(path: &Path) -> io::Result<Self> {
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        // The other process may resolve links before it connects, so the resolved path must fit too. For the same
        // reason, an alias like the one in `of` would not help.
        let lengths = [path, &dir.canonicalize()?.join(name)].map(|path| path.as_os_str().len());
        if lengths.iter().all(|length| *length <= ADDRESS_BYTES_MAX) {
            return Ok(Self { path: path.to_owned(), _dir: None });
        }
        let short = short_temp_dir()?;
        Ok(Self { path: short.path().join(name), _dir: Some(Box::new(short)) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// Creates a private directory with a short path. It is always in `/tmp`, because the default directory for temporary
/// files has a long path on macOS.
pub(super) fn short_temp_dir() -> io::Result<tempfile::TempDir> {
    let private = PermissionsExt::from_mode(0o700);
    tempfile::Builder::new().prefix("fleetbox").permissions(private).tempdir_in("/tmp")
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn a_socket_is_at_its_own_place_however_long_its_path_is() {
        let home = tempfile::tempdir().unwrap();
        for length in [10, 100, 200] {
            let dir = home.path().join("é% ".repeat(length / 4));
            std::fs::create_dir(&dir).unwrap();
            let path = dir.join("holder.sock");
            let listener = UnixListener::bind(SocketPath::of(&path).unwrap().path()).unwrap();
            assert!(path.exists(), "{length}");
            let short = SocketPath::for_vmm(&dir.join("nbd")).unwrap();
            let _served = UnixListener::bind(short.path()).unwrap();
            assert!(short.path().canonicalize().unwrap().as_os_str().len() <= ADDRESS_BYTES_MAX);
            let seen = std::process::Command::new("test").arg("-S").arg(short.path()).status();
            assert!(seen.unwrap().success(), "another process does not find it: {length}");
            let mut ours = UnixStream::connect(SocketPath::of(&path).unwrap().path()).unwrap();
            ours.write_all(b"x").unwrap();
            let mut byte = [0];
            listener.accept().unwrap().0.read_exact(&mut byte).unwrap();
            assert_eq!(&byte, b"x");
        }
        let absent = SocketPath::of(&home.path().join("x".repeat(200)).join("holder.sock"));
        assert_eq!(absent.err().map(|e| e.kind()), Some(io::ErrorKind::NotFound));
    }
}
