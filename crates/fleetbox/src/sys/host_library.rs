//! Decompresses blocks with the host's libdeflate or libzstd. The libraries are loaded at run time (dlopen(3)), so they
//! are optional, and callers fall back to the built-in decoders.
//!
//! libdeflate is faster than flate2 in any build. libzstd is only used in an unoptimized build, where it is several
//! times as fast as the copy that cargo has compiled.
//!
//! The libdeflater crate would be as fast, but a build can link a native library only once, so it would conflict with
//! another version of that crate among a user's dependencies.

use std::ffi::{CStr, c_int, c_void};
use std::mem::transmute;
use std::ptr::NonNull;

/// A library's opaque decompression context.
type LibraryState = NonNull<c_void>;
type MakeState = unsafe extern "C" fn() -> Option<LibraryState>;
type FreeState = unsafe extern "C" fn(LibraryState);
/// `libdeflate_deflate_decompress`: state, input and its length, output and its capacity, and where to store the number
/// of bytes written. Returns 0 on success.
type DeflateCall =
    unsafe extern "C" fn(LibraryState, *const u8, usize, *mut u8, usize, *mut usize) -> c_int;
/// `ZSTD_decompressDCtx`: state, output and its capacity, input and its length. Returns the number of bytes written, or
/// an error code.
type ZstdCall = unsafe extern "C" fn(LibraryState, *mut u8, usize, *const u8, usize) -> usize;

/// A decompression context of one of the two libraries.
pub(crate) struct HostDecoder {
    state: LibraryState,
    free: FreeState,
    /// A [`ZstdCall`] if `is_zstd`, and otherwise a [`DeflateCall`].
    decode: NonNull<c_void>,
    is_zstd: bool,
}

// SAFETY: the state belongs to this value alone, and neither library ties it to a thread.
unsafe impl Send for HostDecoder {}

impl HostDecoder {
    pub(crate) fn deflate() -> Option<Self> {
        Self::load(
            c"libdeflate.so.0",
            [
                c"libdeflate_alloc_decompressor",
                c"libdeflate_free_decompressor",
                c"libdeflate_deflate_decompress",
            ],
            false,
        )
    }

    pub(crate) fn zstd() -> Option<Self> {
        if !cfg!(unoptimised) {
            return None;
        }
        Self::load(
            c"libzstd.so.1",
            [c"ZSTD_createDCtx", c"ZSTD_freeDCtx", c"ZSTD_decompressDCtx"],
            true,
        )
    }

    /// Loads a library and creates a context. `symbols` names its functions to create a context, free it, and
    /// decompress, in that order.
    fn load(file_name: &CStr, symbols: [&CStr; 3], is_zstd: bool) -> Option<Self> {
        // On macOS, dlopen would also load a library from the current directory.
        if !cfg!(target_os = "linux") {
            return None;
        }
        // SAFETY: the names are C strings. The library is never closed, so its functions stay valid, and the ABI
        // version in its file name fixes their signatures.
        unsafe {
            let library = NonNull::new(libc::dlopen(file_name.as_ptr(), libc::RTLD_NOW))?;
            let [make, free, decode] =
                symbols.map(|name| NonNull::new(libc::dlsym(library.as_ptr(), name.as_ptr())));
            let free = transmute::<NonNull<c_void>, FreeState>(free?);
            let decode = decode?;
            let make = transmute::<NonNull<c_void>, MakeState>(make?);
            let state = make()?;
            Some(Self { state, free, decode, is_zstd })
        }
    }

    /// Decompresses `input` into `output`. Returns the number of bytes written, or `None` if the input is damaged or
    /// the result does not fit.
    pub(crate) fn decode(&mut self, input: &[u8], output: &mut [u8]) -> Option<usize> {
        let source = input.as_ptr();
        let target = output.as_mut_ptr();
        let mut written = usize::MAX;
        // SAFETY: the state and the function come from the library that `is_zstd` indicates, and each pointer is passed
        // with the length of its slice.
        unsafe {
            if self.is_zstd {
                let decompress = transmute::<NonNull<c_void>, ZstdCall>(self.decode);
                written = decompress(self.state, target, output.len(), source, input.len());
            } else {
                let decompress = transmute::<NonNull<c_void>, DeflateCall>(self.decode);
                let status = decompress(
                    self.state,
                    source,
                    input.len(),
                    target,
                    output.len(),
                    &raw mut written,
                );
                if status != 0 {
                    return None;
                }
            }
        }
        // zstd returns errors as values near `usize::MAX`, which this check also rejects.
        (written <= output.len()).then_some(written)
    }
}

impl Drop for HostDecoder {
    fn drop(&mut self) {
        // SAFETY: the state is not used again.
        unsafe { (self.free)(self.state) }
    }
}
