//! Text as Windows has it: UTF-16 with a zero at its end.

pub(crate) fn wide(text: &str) -> Vec<u16> {
    text.encode_utf16().chain([0]).collect()
}

/// Reads a text that Windows has returned. Null is the empty text.
///
/// # Safety
///
/// `text` is null, or leads to UTF-16 that ends with a zero.
pub(crate) unsafe fn read(text: *const u16) -> String {
    if text.is_null() {
        return String::new();
    }
    // SAFETY: all units up to the zero can be read.
    let units = (0..).map(|at| unsafe { text.add(at).read() }).take_while(|unit| *unit != 0);
    String::from_utf16_lossy(&units.collect::<Vec<_>>())
}
