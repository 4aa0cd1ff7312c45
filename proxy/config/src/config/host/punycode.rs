//! Encodes internationalized names (RFC 3492), for error messages.

const BASE: usize = 36;
const DIGITS: &[u8; BASE] = b"abcdefghijklmnopqrstuvwxyz0123456789";

/// Returns the `xn--` form of a name in lower case. It is not normalized, so the result is `None`
/// for a name with combining accents, symbols or compatibility forms.
pub(super) fn to_ascii(name: &str) -> Option<String> {
    let is_plain = |c: char| c.is_ascii_graphic() || (c.is_alphabetic() && c < '\u{f900}');
    (name.len() <= super::MAX_NAME_LEN && name.chars().all(is_plain))
        .then(|| name.to_lowercase().split('.').map(encode).collect::<Vec<_>>().join("."))
}

fn encode(label: &str) -> String {
    if label.is_ascii() {
        return label.to_owned();
    }
    let points = || label.chars().map(|c| c as usize);
    let mut output: String = label.chars().filter(char::is_ascii).collect();
    let mut handled = output.len();
    output.extend((handled > 0).then_some('-'));
    let mut next = 128;
    let mut delta = 0;
    let mut bias = 72;
    let mut damping = 700;
    while let Some(lowest) = points().filter(|&point| point >= next).min() {
        delta += (lowest - next) * (handled + 1);
        for point in points() {
            delta += usize::from(point < lowest);
            if point == lowest {
                push_number(&mut output, delta, bias);
                handled += 1;
                bias = adapt(delta / damping, handled);
                (delta, damping) = (0, 2);
            }
        }
        delta += 1;
        next = lowest + 1;
    }
    format!("xn--{output}")
}

fn push_number(output: &mut String, mut number: usize, bias: usize) {
    for position in (BASE..).step_by(BASE) {
        let threshold = position.saturating_sub(bias).clamp(1, 26);
        let Some(rest) = number.checked_sub(threshold) else { break };
        output.push(DIGITS[threshold + rest % (BASE - threshold)].into());
        number = rest / (BASE - threshold);
    }
    output.push(DIGITS[number].into());
}

/// Returns the next bias (section 6.1).
fn adapt(mut delta: usize, handled: usize) -> usize {
    delta += delta / handled;
    let mut bias = 0;
    while delta > 455 {
        delta /= BASE - 1;
        bias += BASE;
    }
    bias + BASE * delta / (delta + 38)
}

#[cfg(test)]
mod tests {
    use super::super::HostPattern;

    #[test]
    fn the_error_has_the_ascii_form() {
        for (name, ending) in [
            ("*.Bücher.example", " *.xn--bcher-kva.example"),
            ("他们为什么不说中文.рф", " xn--ihqwcrb4cv8a8dqg056pqjye.xn--p1ai"),
            ("bu\u{308}cher.example", " form"),
        ] {
            let error = name.parse::<HostPattern>().unwrap_err().to_string();
            assert!(error.ends_with(ending), "{error}");
        }
    }
}
