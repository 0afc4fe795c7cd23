//! Configures host name resolution in the statically linked binary. docs/decisions/static-binary.md explains why.

/// Restricts a static glibc to `/etc/hosts` and DNS, which are built in since glibc 2.34. For any other source in
/// `/etc/nsswitch.conf`, it would load one of the machine's NSS libraries, which may be built for a different glibc and
/// crash. Must be called before other threads start.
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
