//! Explains what is wrong with an invalid response.

const NOT_HTTP: &str = "its response head is not HTTP";

/// Describes, for the log, what is wrong with a response that starts with `head`.
pub(super) fn diagnose(head: &[u8]) -> &'static str {
    match head {
        [] => return NOT_HTTP,
        [0x15 | 0x16, 3, ..] => return "it speaks TLS: write https:// in its URL",
        [_, _, _, 4, _, 0, 0, 0, 0, ..] => return "it speaks HTTP/2: write h2c:// in its URL",
        _ if !head.starts_with(b"HTTP/1.") => return "its response does not begin with HTTP/1",
        [_, _, _, _, _, _, _, b'2'..=b'9', ..] => return "its version is not HTTP/1.0 or HTTP/1.1",
        _ if head.get(8..12).is_some_and(|code| !is_status_code(code)) => {
            return "its status line lacks a status code after a single space";
        }
        _ => {}
    }
    for line in head.split(|&byte| byte == b'\n').skip(1) {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if line.is_empty() {
            break;
        }
        if matches!(line[0], b' ' | b'\t') {
            return "its response has a folded header line (RFC 9112, section 5.2)";
        }
        if line.iter().any(|&byte| byte != b'\t' && byte.is_ascii_control()) {
            return "its response has a control byte in a header line";
        }
        let Some(colon) = line.iter().position(|&byte| byte == b':') else {
            return "its response has a header line without a colon";
        };
        let is_token =
            |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
        if colon == 0 || !line[..colon].iter().all(is_token) {
            return "its response has a header name with an invalid character, such as a space";
        }
    }
    NOT_HTTP
}

fn is_status_code(bytes: &[u8]) -> bool {
    matches!(bytes, [b' ', b'1'..=b'9', b'0'..=b'9', b'0'..=b'9'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_violation_is_described() {
        for (rest, word) in [
            ("a: b\r\n c\r\n\r\n", "folded"),
            ("a: b\x01c\r\n\r\n", "control byte"),
            ("a\r\n\r\n", "without a colon"),
            ("a b: c\r\n\r\n", "a space"),
            ("a : c\r\n\r\n", "a space"),
            ("a: b\r\n\r\n\x01", "not HTTP"),
        ] {
            let head = format!("HTTP/1.1 200 OK\r\nx: y\r\n{rest}");
            assert!(
                diagnose(head.as_bytes()).contains(word),
                "{head:?}: {}",
                diagnose(head.as_bytes())
            );
        }
        assert!(diagnose(b"\x15\x03\x03\0\x02\x02\x0a").contains("https://"));
        assert!(diagnose(b"\0\0\x12\x04\0\0\0\0\0").contains("h2c://"));
        assert!(diagnose(b"SSH-2.0-x\r\n").contains("begin"));
    }
}
