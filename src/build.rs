//! Links the program so that it starts sooner. Scripts and Makefiles start it once for each job.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=src/build.rs");
    let is_usual = env::var("TARGET").is_ok_and(|target| target == "x86_64-unknown-linux-gnu")
        && env::var_os("RUSTC_LINKER").is_none()
        && !env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|features| features.contains("crt-static"));
    if is_usual {
        // Rarely used functions stay apart from the others, so a command touches fewer pages.
        println!("cargo::rustc-link-arg-bins=-Wl,-z,keep-text-section-prefix");
    }
}
