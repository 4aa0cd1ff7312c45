//! Normalizes and validates the levels in a log filter.

use super::nearest;

/// The levels of `tracing`, and their synonyms in syslog and other programs.
const LEVELS: [(&str, &str); 15] = [
    ("off", "off"),
    ("error", "error"),
    ("warn", "warn"),
    ("info", "info"),
    ("debug", "debug"),
    ("trace", "trace"),
    ("none", "off"),
    ("emerg", "error"),
    ("alert", "error"),
    ("crit", "error"),
    ("critical", "error"),
    ("err", "error"),
    ("warning", "warn"),
    ("notice", "info"),
    ("verbose", "debug"),
];

/// An unknown level name in a log filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{word:?} is not a log level: write {}", .suggestion.map_or_else(
    || "off, error, warn, info, debug or trace".to_owned(),
    |level| format!("{level:?}"),
))]
pub struct UnknownLogLevel {
    word: String,
    suggestion: Option<&'static str>,
}

/// Returns a filter for `tracing_subscriber`'s `EnvFilter`. Accepts the names of levels that other
/// programs use, such as `warning` for `warn`.
///
/// `EnvFilter` treats an unknown word as a module name, and then logs only that module. Such a word
/// is therefore rejected, unless another directive sets a default level, or it contains the `_` or
/// `:` of a module path.
///
/// # Errors
///
/// [`UnknownLogLevel`], with the level that was probably meant.
pub fn log_filter(text: &str) -> Result<String, UnknownLogLevel> {
    let parts: Vec<&str> = text.split(',').map(str::trim).collect();
    let has_default_level = parts.iter().any(|part| level(part).is_some());
    let unknown = |word: &str| {
        let suggestion = nearest(word, LEVELS.iter().map(|(word, _)| *word)).and_then(level);
        UnknownLogLevel { word: word.to_owned(), suggestion }
    };
    let mut filter = Vec::new();
    for part in parts {
        let is_alphabetic =
            |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphabetic());
        filter.push(match part.rsplit_once('=') {
            // Directives with field values contain brackets or braces. `EnvFilter` validates those.
            Some((module, word)) if is_alphabetic(word) && !module.contains(['[', '{']) => {
                format!("{module}={}", level(word).ok_or_else(|| unknown(word))?)
            }
            Some(_) => part.to_owned(),
            None => match level(part) {
                Some(level) => level.to_owned(),
                None if is_alphabetic(part) && !has_default_level => return Err(unknown(part)),
                None => part.to_owned(),
            },
        });
    }
    Ok(filter.join(","))
}

fn level(word: &str) -> Option<&'static str> {
    LEVELS.iter().find(|(known, _)| known.eq_ignore_ascii_case(word)).map(|(_, level)| *level)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_synonyms_are_accepted() {
        for (text, filter) in [
            ("info", "info"),
            ("WARNING", "warn"),
            ("info, hsm_engine=verbose", "info,hsm_engine=debug"),
            ("hsm_engine::event_loop", "hsm_engine::event_loop"),
            ("info,rustls", "info,rustls"),
            ("hsm_engine[request{user=web}]=debug", "hsm_engine[request{user=web}]=debug"),
            ("3", "3"),
            ("", ""),
        ] {
            assert_eq!(log_filter(text).as_deref(), Ok(filter), "{text}");
        }
    }

    #[test]
    fn misspelled_level_is_rejected() {
        let error = |text| log_filter(text).unwrap_err().to_string();
        assert_eq!(error("inof"), "\"inof\" is not a log level: write \"info\"");
        assert_eq!(error("wrning"), "\"wrning\" is not a log level: write \"warn\"");
        let levels = "write off, error, warn, info, debug or trace";
        assert_eq!(error("everything"), format!("\"everything\" is not a log level: {levels}"));
        assert_eq!(error("info,h2=loud"), format!("\"loud\" is not a log level: {levels}"));
    }
}
