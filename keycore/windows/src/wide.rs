//! Conversions to and from zero-terminated UTF-16.

pub(crate) fn wide(text: &str) -> Vec<u16> {
    text.encode_utf16().chain([0]).collect()
}

/// Reads a string that Windows has returned. Null is read as the empty string.
///
/// # Safety
///
/// `text` is null, or points to zero-terminated UTF-16.
pub(crate) unsafe fn read(text: *const u16) -> String {
    if text.is_null() {
        return String::new();
    }
    // SAFETY: all code units up to the terminator are readable.
    let units = (0..).map(|index| unsafe { text.add(index).read() }).take_while(|unit| *unit != 0);
    String::from_utf16_lossy(&units.collect::<Vec<_>>())
}
