//! Turns the I/O error "not found" into `None`, for files that are allowed to be missing.

use std::io::{ErrorKind, Result};

/// Returns `None` if the error is that the file does not exist.
pub(crate) fn absent_is_none<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absence_is_an_answer() {
        assert_eq!(absent_is_none(Ok(1)).unwrap(), Some(1));
        assert_eq!(absent_is_none::<()>(Err(ErrorKind::NotFound.into())).unwrap(), None);
        let refused = absent_is_none::<()>(Err(ErrorKind::PermissionDenied.into()));
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
}
