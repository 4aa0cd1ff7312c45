//! Determines a file's `Content-Type` from its extension.

use http::HeaderValue;

const UNKNOWN: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// The types for which `mime_guess` is outdated, or which are so common that they should need no
/// allocation. XML declares its own encoding, so it gets no `charset`.
const TYPES: [(&str, &str); 9] = [
    ("html", "text/html; charset=utf-8"),
    ("css", "text/css; charset=utf-8"),
    ("js", "text/javascript; charset=utf-8"),
    ("mjs", "text/javascript; charset=utf-8"),
    ("cjs", "text/javascript; charset=utf-8"),
    ("map", "application/json"),
    ("ts", "video/mp2t"),
    ("woff", "font/woff"),
    ("xml", "application/xml"),
];

pub(super) fn for_path(path: &[u8]) -> HeaderValue {
    let Some(dot) = path.iter().rposition(|&byte| byte == b'.') else { return UNKNOWN };
    let Ok(extension) = str::from_utf8(&path[dot + 1..]) else { return UNKNOWN };
    if let Some((_, known)) = TYPES.iter().find(|(name, _)| name.eq_ignore_ascii_case(extension)) {
        return HeaderValue::from_static(known);
    }
    match mime_guess::from_ext(extension).first_raw() {
        Some(text) if text.starts_with("text/") => {
            HeaderValue::try_from(format!("{text}; charset=utf-8")).unwrap_or(UNKNOWN)
        }
        Some(other) => HeaderValue::from_static(other),
        None => UNKNOWN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_a_charset_and_unknown_files_are_binary() {
        for (path, expected) in [
            ("a/b.MJS", "text/javascript; charset=utf-8"),
            ("a.min.txt", "text/plain; charset=utf-8"),
            ("a.wasm", "application/wasm"),
            ("a.svg", "image/svg+xml"),
            ("a.html/b", "application/octet-stream"),
            ("html", "application/octet-stream"),
        ] {
            assert_eq!(for_path(path.as_bytes()), expected, "{path}");
        }
    }
}
