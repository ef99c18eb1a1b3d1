//! Keeps a count in a directory.

use std::path::Path;
use std::{fs, io};

/// Raises the count and returns it. After an error the count is as it was.
pub fn raise(dir: &Path) -> io::Result<u64> {
    let path = dir.join("count");
    let new = dir.join("count.new");
    let text = if path.exists() { fs::read_to_string(&path)? } else { String::new() };
    let count = tally::next(&text).ok_or(io::ErrorKind::InvalidData)?;
    fs::write(&new, count.to_string())?;
    fs::rename(new, path).map(|()| count)
}
