//! Locks a mutex even if it is poisoned, that is, if another thread panicked while holding it.
//!
//! That panic is the other thread's failure, and should not spread. Ignoring it is only correct if a panic cannot leave
//! the data half updated, so use these functions only for data that is changed in a single step.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

/// Locks the mutex, and ignores poisoning.
pub(crate) fn unpoisoned<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    recovered(mutex.lock())
}

/// Ignores poisoning in the result of any other operation on a mutex, such as a wait on a condition variable.
pub(crate) fn recovered<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}
