//! Text that a shared store has sent, on its way to logs and terminals.

/// Most characters that are kept.
const LONGEST: usize = 500;

/// The beginning of the text, without control characters: they could manipulate a terminal, or
/// forge a line of the log.
pub(crate) fn printable(text: &str) -> String {
    text.chars().take(LONGEST).map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_one_short_line() {
        assert_eq!(printable("zu groß\n\x1b[2J"), "zu groß\u{fffd}\u{fffd}[2J");
        assert_eq!(printable(&"x".repeat(10_000)).len(), LONGEST);
    }
}
