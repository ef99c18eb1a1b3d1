//! Calls the host's own libdeflate and libzstd, if it has them. libdeflate is faster than flate2 in any build. libzstd
//! only pays in an unoptimized build, where it is several times as fast as the copy that cargo has compiled.

use std::ffi::{CStr, c_int, c_void};
use std::mem::transmute;
use std::ptr::NonNull;

type LibraryState = NonNull<c_void>;
type MakeState = unsafe extern "C" fn() -> Option<LibraryState>;
type FreeState = unsafe extern "C" fn(LibraryState);
type DeflateCall =
    unsafe extern "C" fn(LibraryState, *const u8, usize, *mut u8, usize, *mut usize) -> c_int;
type ZstdCall = unsafe extern "C" fn(LibraryState, *mut u8, usize, *const u8, usize) -> usize;

pub(crate) struct HostDecoder {
    state: LibraryState,
    free: FreeState,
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

    fn load(library: &CStr, names: [&CStr; 3], is_zstd: bool) -> Option<Self> {
        // macOS would also look in the current directory.
        if !cfg!(target_os = "linux") {
            return None;
        }
        // SAFETY: the names are C strings, the library is never closed, and the number in its name fixes the signatures.
        unsafe {
            let library = NonNull::new(libc::dlopen(library.as_ptr(), libc::RTLD_NOW))?;
            let [make, free, decode] =
                names.map(|name| NonNull::new(libc::dlsym(library.as_ptr(), name.as_ptr())));
            let (free, decode) = (transmute::<NonNull<c_void>, FreeState>(free?), decode?);
            Some(Self {
                state: transmute::<NonNull<c_void>, MakeState>(make?)()?,
                free,
                decode,
                is_zstd,
            })
        }
    }

    /// Returns the number of bytes written; `None` if the input is damaged or does not fit.
    pub(crate) fn decode(&mut self, input: &[u8], output: &mut [u8]) -> Option<usize> {
        let (from, to, mut written) = (input.as_ptr(), output.as_mut_ptr(), usize::MAX);
        // SAFETY: the state is this library's, and each pointer comes with the length of its slice.
        unsafe {
            if self.is_zstd {
                written = transmute::<NonNull<c_void>, ZstdCall>(self.decode)(
                    self.state,
                    to,
                    output.len(),
                    from,
                    input.len(),
                );
            } else if transmute::<NonNull<c_void>, DeflateCall>(self.decode)(
                self.state,
                from,
                input.len(),
                to,
                output.len(),
                &raw mut written,
            ) != 0
            {
                return None;
            }
        }
        // The errors of zstd are the largest numbers.
        (written <= output.len()).then_some(written)
    }
}

impl Drop for HostDecoder {
    fn drop(&mut self) {
        // SAFETY: the state is not used again.
        unsafe { (self.free)(self.state) }
    }
}
