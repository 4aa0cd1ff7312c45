//! Chooses a compression by the client's `Accept-Encoding`.

use std::cmp::Reverse;

use http::HeaderMap;
use http::header::ACCEPT_ENCODING;

use crate::config::Coding;

/// The number of elements of `Accept-Encoding` that are read. Browsers send about four.
const MAX_CODINGS: usize = 32;

/// Returns the coding of `offered` that the client prefers; among equals, the first. `None` if the
/// client prefers an uncompressed response, or accepts no coding.
pub(super) fn choose(offered: &[Coding], request: &HeaderMap) -> Option<Coding> {
    rank(offered, request).first().copied()
}

/// Returns the codings of `offered` that the client accepts, from best to worst.
pub(crate) fn rank(offered: &[Coding], request: &HeaderMap) -> Vec<Coding> {
    if offered.is_empty() || !request.contains_key(ACCEPT_ENCODING) {
        return Vec::new();
    }
    let values = request.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    let accepted: Vec<(&str, u16)> = values
        .flat_map(|value| value.split(','))
        .take(MAX_CODINGS)
        .filter_map(parse_weighted_coding)
        .collect();
    let weight_of = |name: &str| {
        let entry = accepted.iter().find(|(accepted, _)| {
            accepted.eq_ignore_ascii_case(name)
                || (name == "gzip" && accepted.eq_ignore_ascii_case("x-gzip"))
        });
        entry.map(|&(_, weight)| weight)
    };
    let wildcard = weight_of("*");
    // If `identity` isn't named, every offered coding that the client accepts is preferred to it.
    let identity = weight_of("identity").unwrap_or(0);
    let weight = |coding: &Coding| weight_of(coding.name()).or(wildcard).unwrap_or(0);
    let mut ranked = offered.to_vec();
    ranked.retain(|coding| weight(coding) >= identity.max(1));
    ranked.sort_by_key(|coding| Reverse(weight(coding)));
    ranked
}

/// Returns a coding and its weight in thousandths (RFC 9110, section 12.4.2). `None` if the element
/// is invalid.
fn parse_weighted_coding(element: &str) -> Option<(&str, u16)> {
    let mut parts = element.split(';').map(str::trim);
    let name = parts.next().filter(|name| !name.is_empty())?;
    let Some(parameter) = parts.next() else { return Some((name, 1000)) };
    let text = parameter.strip_prefix("q=").or_else(|| parameter.strip_prefix("Q="))?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if fraction.len() > 3 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let fraction = format!("{fraction:0<3}").parse::<u16>().ok()?;
    match whole {
        "0" => Some((name, fraction)),
        "1" if fraction == 0 => Some((name, 1000)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_common_coding_is_chosen() {
        let offered = [Coding::Brotli, Coding::Gzip, Coding::Zstd];
        for (accepted, chosen) in [
            ("gzip, deflate, br, zstd", Some("br")),
            ("gzip, br", Some("br")),
            ("deflate, zstd", Some("zstd")),
            ("br;q=0.5, zstd", Some("zstd")),
            ("gzip", Some("gzip")),
            ("x-gzip", Some("gzip")),
            ("GZIP", Some("gzip")),
            ("br;q=0.5, gzip;q=0.8", Some("gzip")),
            ("br;q=0, *", Some("gzip")),
            ("*;q=0.1", Some("br")),
            ("*;q=0", None),
            ("gzip;q=0", None),
            ("gzip;q=0.000", None),
            ("identity, gzip;q=0.5", None),
            ("identity;q=0.5, gzip", Some("gzip")),
            ("gzip;q=1.5", None),
            ("gzip;q=x", None),
            ("deflate", None),
            ("", None),
            (" , ,gzip ; q=1.0", Some("gzip")),
        ] {
            let mut request = HeaderMap::new();
            request.insert(ACCEPT_ENCODING, accepted.parse().unwrap());
            assert_eq!(choose(&offered, &request).map(Coding::name), chosen, "{accepted:?}");
        }
        assert_eq!(choose(&offered, &HeaderMap::new()), None);
    }
}
