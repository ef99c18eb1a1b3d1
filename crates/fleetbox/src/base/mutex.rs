//! Owns taking a mutex whose holder may have panicked. It must not be used where a panic leaves data half changed.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

/// Takes the mutex. A panic of another thread while it had the mutex is that thread's own failure, and what the mutex
/// guards is whole all the same: each user of this function changes it in one step.
pub(crate) fn unpoisoned<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    recovered(mutex.lock())
}

/// The outcome of a wait, or of another use of such a mutex.
pub(crate) fn recovered<T>(outcome: LockResult<T>) -> T {
    outcome.unwrap_or_else(PoisonError::into_inner)
}
