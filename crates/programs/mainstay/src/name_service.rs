//! Configures host name resolution in the statically linked binary. docs/decisions/static-binary.md explains why.

/// Makes a statically linked glibc resolve host names only through `/etc/hosts` and DNS, both of which are built in
/// since glibc 2.34. Otherwise, any other source in `/etc/nsswitch.conf` would make it load one of the machine's NSS
/// libraries, which may crash if it was built for a different glibc.
///
/// Must be called before other threads start.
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
