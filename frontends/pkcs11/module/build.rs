//! Links the library so that it stays usable after `dlclose` and while the host exits.

fn main() {
    // Never unload: host threads may still be running library code, or run its thread-local
    // destructors when they exit.
    println!("cargo::rustc-cdylib-link-arg=-Wl,-z,nodelete");
    let script = std::env::var("CARGO_MANIFEST_DIR").expect("set by cargo") + "/no-destructors.ld";
    println!("cargo::rustc-cdylib-link-arg=-Wl,-T,{script}");
    println!("cargo::rerun-if-changed={script}");
}
