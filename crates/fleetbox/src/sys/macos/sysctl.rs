//! Reads kernel values by name, such as `hw.memsize` (sysctl(3)).

use std::ffi::CStr;

/// Reads a raw value. Returns `None` if the kernel does not know the name, or the value is longer than 1 KiB.
fn bytes(name: &CStr) -> Option<Vec<u8>> {
    let mut value = vec![0; 1024];
    let mut length = value.len();
    // SAFETY: the name is NUL-terminated, and `length` is the size of `value`. The new value is null, so nothing is
    // changed.
    let status = unsafe {
        libc::sysctlbyname(
            name.as_ptr(),
            value.as_mut_ptr().cast(),
            &raw mut length,
            std::ptr::null_mut(),
            0,
        )
    };
    value.truncate(length);
    (status == 0).then_some(value)
}

/// Reads an integer of 4 or 8 bytes.
pub(super) fn number(name: &CStr) -> Option<u64> {
    let value = bytes(name)?;
    match value.len() {
        4 => Some(u32::from_ne_bytes(value.try_into().ok()?).into()),
        8 => Some(u64::from_ne_bytes(value.try_into().ok()?)),
        _ => None,
    }
}

/// Reads a string.
pub(super) fn text(name: &CStr) -> Option<String> {
    let value = bytes(name)?;
    Some(CStr::from_bytes_until_nul(&value).ok()?.to_string_lossy().into_owned())
}
