//! The sources of host names in a static binary. docs/decisions/static-binary.md has the reasons.

/// Restricts a static glibc to `/etc/hosts` and DNS, which it contains since version 2.34. For another source in
/// `/etc/nsswitch.conf`, it would load a library of this machine that was built for another glibc, and could crash.
/// This must be called before other threads start.
#[allow(unsafe_code)]
pub fn configure() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    {
        use std::ffi::{c_char, c_int};

        // Declared in <nss.h>.
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        // SAFETY: both arguments are static C strings, and no other thread looks up a name yet.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    }
}
