/// Characters that word processors write in place of ASCII characters, and the text that was typed.
const TYPOGRAPHIC: [(&str, &str); 5] = [
    ("\u{201c}\u{201d}\u{201e}\u{201f}\u{2033}\u{ab}\u{bb}", "\""),
    ("\u{2018}\u{2019}\u{201a}\u{201b}\u{2032}", "'"),
    ("\u{2010}\u{2011}\u{2012}\u{2013}\u{2014}\u{2212}", "-"),
    ("\u{a0}\u{2009}\u{202f}", "a blank"),
    ("\u{2026}", "..."),
];

/// Returns what was typed before a word processor made this character of it: `'` for a typographic
/// quotation mark.
pub fn typed_as(character: char) -> Option<&'static str> {
    TYPOGRAPHIC
        .iter()
        .find(|(characters, _)| characters.contains(character))
        .map(|(_, ascii)| *ascii)
}

/// Returns what to write instead, if the line of TOML at `at` has something that was copied from a
/// letter, a web page or a chat. This can be a typographic or invisible character outside of all
/// strings, a quotation mark in a string that has no end, or the fence around code in Markdown.
pub(super) fn copied(text: &str, at: usize) -> Option<String> {
    let start = text.get(..at)?.rfind('\n').map_or(0, |end| end + 1);
    let line = text[start..].lines().next()?;
    if line.trim_start().starts_with("```") {
        return Some(
            "``` marks code in Markdown and is not part of it: delete this line".to_owned(),
        );
    }
    let mut characters = line.chars();
    let (mut string, mut in_string) = (None, None);
    while let Some(character) = characters.next() {
        let is_mark = typed_as(character).is_some_and(|ascii| "\"'".contains(ascii));
        match string {
            Some('"') if character == '\\' => drop(characters.next()),
            Some(end) if character == end => (string, in_string) = (None, None),
            Some(_) => in_string = in_string.or(is_mark.then_some(character)),
            None if character == '#' => return None,
            None if matches!(character, '"' | '\'') => string = Some(character),
            None if character.is_ascii() => {}
            None => return advice(character),
        }
    }
    in_string.and_then(advice)
}

fn advice(character: char) -> Option<String> {
    let number = u32::from(character);
    Some(match typed_as(character) {
        Some("\"" | "'") => {
            format!("{character} is a typographic quotation mark: write \" in its place")
        }
        Some("-") => format!("{character} is a typographic dash: write - in its place"),
        Some("a blank") => {
            format!("there is a non-breaking space (U+{number:04X}): write an ordinary one")
        }
        _ if matches!(character, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}') => {
            format!("there is an invisible character (U+{number:04X}): retype this line")
        }
        _ => return None,
    })
}
