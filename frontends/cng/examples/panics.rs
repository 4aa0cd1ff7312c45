//! A DLL whose only function panics inside the provider's guard. The Wine tests load it, because
//! catching a panic depends on how the DLL is linked, and no input makes the provider panic.

/// Returns `NTE_FAIL`.
#[allow(unsafe_code, reason = "the host finds it by this name")]
#[unsafe(no_mangle)]
pub extern "system" fn panics() -> i32 {
    hsm_ksp::guard("panics", || panic!("expected"))
}
