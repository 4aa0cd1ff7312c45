//! Builds paths and URLs from the captures of a route's pattern.
//!
//! A pattern matches the decoded path, but its captures are copied from the encoded one, so nothing
//! is decoded twice. A capture can't change the host, start or split a query, or leave a directory.

use percent_encoding::{percent_decode_str, percent_encode_byte};

use crate::config::{Part, Template, Variable};
use crate::http::path::{self, Budget, Interpretations, merge_slashes};

/// Returns the path and query of a template with only captures and `$uri`. `requested` is the path
/// that the pattern matched, and `uri` the value of `$uri`.
///
/// `None` if the result has dot segments.
pub(crate) fn target(
    template: &Template,
    requested: &str,
    uri: &str,
) -> Option<(String, Option<String>)> {
    let uri = path::normalize(uri);
    let expanded = expand(template, requested, b"/", |_, out| append(out, uri.as_bytes()))?;
    let expanded = String::from_utf8(expanded).ok()?;
    let (path, query) = match expanded.split_once('?') {
        Some((path, query)) => (path, Some(query.to_owned())),
        None => (&*expanded, None),
    };
    (!path::may_have_dot_segments(path)).then(|| (path::normalize(path).into_owned(), query))
}

/// Returns the URL of a redirect, in which `variable` appends the other variables.
///
/// `None` if its path has dot segments.
pub(super) fn location(
    template: &Template,
    requested: &str,
    variable: impl Fn(&Variable, &mut Vec<u8>),
) -> Option<Vec<u8>> {
    let location = expand(template, requested, b"", variable)?;
    let path = path_of(&location).unwrap_or_default();
    let path = path.split(|byte| matches!(byte, b'?' | b'#')).next().unwrap_or_default();
    (!path::may_have_dot_segments(&String::from_utf8_lossy(path))).then_some(location)
}

/// Whether an upstream can read `rewritten` only as paths that unambiguous requests also lead to.
///
/// For example, `$1.html` would lose its extension after a semicolon in the capture.
pub(crate) fn keeps_structure(template: &Template, requested: &str, rewritten: &str) -> bool {
    if path::is_plain(requested) {
        return true;
    }
    let Ok(sources) = Interpretations::normalized(requested, &Budget::new(requested)) else {
        return false;
    };
    if sources.iter().count() == 1 {
        return true;
    }
    let expected: Vec<_> = sources.iter().filter_map(|path| decoded_path(template, path)).collect();
    Interpretations::unnormalized(rewritten, &Budget::new(rewritten))
        .is_ok_and(|paths| paths.iter().all(|path| expected.contains(&merge_slashes(path))))
}

/// Appends the expansion of a template to `start`. `None` if its pattern does not match.
fn expand(
    template: &Template,
    requested: &str,
    start: &[u8],
    variable: impl Fn(&Variable, &mut Vec<u8>),
) -> Option<Vec<u8>> {
    let keeps_slashes = template.keeps_slashes
        && path::has_only_extra_slashes(requested)
        && template.pattern().is_some_and(|it| it.is_match(&decode(requested.as_bytes()).0));
    let encoded = if keeps_slashes { requested.into() } else { path::normalize(requested) };
    let (decoded, offsets) = decode(encoded.as_bytes());
    let captures = match template.pattern() {
        Some(pattern) => Some(pattern.captures(&decoded)?),
        None => None,
    };
    let mut out = start.to_vec();
    for part in template.parts() {
        match part {
            Part::Text(text) if out == b"/" => out.extend(text.trim_start_matches('/').bytes()),
            Part::Text(text) => out.extend(text.bytes()),
            Part::Variable(Variable::Capture(index)) => {
                let group = captures.as_ref().and_then(|captures| captures.get(*index));
                let range = group.map_or(0..0, |it| offsets[it.start()]..offsets[it.end()]);
                append(&mut out, &encoded.as_bytes()[range]);
            }
            Part::Variable(other) => variable(other, &mut out),
        }
    }
    Some(out)
}

/// Decodes a path as routes do, which is all but slashes. Also returns the offset in `encoded` of
/// each byte, and of the end.
fn decode(encoded: &[u8]) -> (Vec<u8>, Vec<usize>) {
    let mut decoded = Vec::with_capacity(encoded.len());
    let mut offsets = Vec::with_capacity(encoded.len() + 1);
    let mut offset = 0;
    while let Some(&byte) = encoded.get(offset) {
        let escaped = path::escape_at(&encoded[offset..]).filter(|&byte| byte != b'/');
        decoded.push(escaped.unwrap_or(byte));
        offsets.push(offset);
        offset += if escaped.is_some() { 3 } else { 1 };
    }
    offsets.push(offset);
    (decoded, offsets)
}

/// Appends a piece of an encoded path to a URL, and encodes the characters that would have a
/// meaning there.
fn append(url: &mut Vec<u8>, mut piece: &[u8]) {
    // Otherwise the piece would extend the host.
    if path_of(url).is_none() {
        url.push(b'/');
    }
    let is_path = !url.iter().any(|byte| matches!(byte, b'?' | b'#'));
    if is_path && url.ends_with(b"/") {
        piece = piece.strip_prefix(b"/").unwrap_or(piece);
    }
    for (index, &byte) in piece.iter().enumerate() {
        let is_kept = match byte {
            b'%' => path::escape_at(&piece[index..]).is_some(),
            b'&' | b'+' | b';' => is_path,
            _ => byte.is_ascii_alphanumeric() || b"-._~!$'()*,=:@/".contains(&byte),
        };
        if is_kept {
            url.push(byte);
        } else {
            url.extend(percent_encode_byte(byte).bytes());
        }
    }
}

/// Returns the part of a URL after its host, if it has one.
fn path_of(url: &[u8]) -> Option<&[u8]> {
    if url.starts_with(b"/") {
        return Some(url);
    }
    let rest = &url[memchr::memmem::find(url, b"://")? + "://".len()..];
    Some(&rest[memchr::memchr3(b'/', b'?', b'#', rest)?..])
}

/// Returns the decoded path that a template gives for one interpretation of a request's path.
fn decoded_path(template: &Template, interpretation: &[u8]) -> Option<Vec<u8>> {
    let captures = match template.pattern() {
        Some(pattern) => Some(pattern.captures(interpretation)?),
        None => None,
    };
    let mut path = b"/".to_vec();
    for part in template.parts() {
        match part {
            Part::Text(text) => {
                path.extend(percent_decode_str(text.split('?').next().unwrap_or_default()));
                if text.contains('?') {
                    break;
                }
            }
            Part::Variable(Variable::Capture(index)) => {
                let group = captures.as_ref().and_then(|captures| captures.get(*index));
                path.extend(group.iter().flat_map(regex::bytes::Match::as_bytes));
            }
            Part::Variable(_) => path.extend_from_slice(interpretation),
        }
    }
    Some(merge_slashes(&path))
}
