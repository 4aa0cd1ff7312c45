//! A DLL whose one function panics inside the provider's guard. The tests under Wine load it: that
//! a panic is caught depends on how the DLL was linked, and no input makes the provider panic.

/// Returns `NTE_FAIL`.
#[allow(unsafe_code, reason = "the host finds it by this name")]
#[unsafe(no_mangle)]
pub extern "system" fn panics() -> i32 {
    hsm_ksp::guard("panics", || panic!("expected"))
}
