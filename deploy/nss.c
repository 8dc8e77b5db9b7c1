// Makes a static glibc binary ignore /etc/nsswitch.conf. deploy/compile links this file.
//
// Even a static glibc loads the host's libnss_*.so for sources such as myhostname, mdns4_minimal and systemd, and the
// process then crashes with a segmentation fault. Only the sources `files` and `dns` are built into glibc.
//
// This is C because the Rust crates forbid `unsafe`.

#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "A static mokv needs glibc 2.34 or newer, because older versions resolve host names with shared libraries."
#endif

__attribute__((constructor)) static void use_built_in_sources(void) {
    __nss_configure_lookup("hosts", "files dns");
    // Rust's standard library looks up the user's home directory if HOME is not set.
    __nss_configure_lookup("passwd", "files");
    __nss_configure_lookup("group", "files");
    __nss_configure_lookup("services", "files");
}
