//! Replaces paths that the HTTP/2 library would refuse, and restores them later.

use std::collections::VecDeque;
use std::sync::Mutex;

use http::Uri;
use http::uri::PathAndQuery;

use crate::forward::raw_target::{encoded, raw_bytes};

/// How many paths of each kind are remembered.
const MOST: usize = 128;

/// The size of the client's dynamic table, and how much of it an entry needs besides the path (RFC
/// 7541, section 4.1). The client may refer to everything in the table.
const TABLE: usize = 4096;
const ENTRY: usize = 32 + b":path".len();

/// How many bytes of paths are remembered for requests that have not been served yet.
const MOST_WAITING: usize = 256 * 1024;

/// The beginning of each replacement. It contains a control character, and the library never gets a
/// client's own path with it. So no client can get another one's path by requesting its
/// replacement.
const MARK: &[u8] = "/\u{80}".as_bytes();

/// Shorter paths have no room for the mark and a number.
const SHORTEST_MARKED: usize = MARK.len() + 6;

/// Paths with characters that the HTTP/2 library refuses although common clients send them, such as
/// `/?key="abc"`.
///
/// The library gets a replacement of the same length: the dynamic tables of client and library
/// count lengths, and the client may refer to their entries later. When the request is served, the
/// replacement is changed back to the percent-encoded path.
#[derive(Default)]
pub(crate) struct RawPaths {
    known: Mutex<VecDeque<Known>>,
}

struct Known {
    /// The number from which the replacement was made.
    number: usize,
    stand_in: Vec<u8>,
    path: PathAndQuery,
    /// Whether the client may refer to this path in later requests.
    is_kept: bool,
    /// The number of requests with this path that were written out but not served yet.
    awaited: usize,
}

impl RawPaths {
    /// Returns the replacement that the library gets for this path. `None` if the path stays:
    /// either it is valid, or it can't be repaired. `is_kept` tells whether client and library add
    /// it to their dynamic tables.
    pub(crate) fn stand_in_for(&self, text: &[u8], is_kept: bool) -> Option<Vec<u8>> {
        let mark = if text.starts_with(MARK) { 1..MARK.len() } else { 0..0 };
        let raw = raw_bytes(text, false, true).filter(|at| !mark.contains(at));
        let raw: Vec<usize> = mark.clone().chain(raw).collect();
        if raw.is_empty() || text.first() != Some(&b'/') || memchr::memchr(b'#', text).is_some() {
            return None;
        }
        let path = PathAndQuery::try_from(encoded(text, raw)).ok()?;
        // A dynamic table ignores entries that are larger than itself.
        let is_kept = is_kept && ENTRY + text.len() <= TABLE;
        let mut known = self.lock();
        let is_same = |known: &Known| {
            known.path == path && known.stand_in.len() == text.len() && known.is_kept == is_kept
        };
        if let Some(mut same) = known.iter().position(is_same).and_then(|at| known.remove(at)) {
            // Dynamic tables drop the oldest entry first, and this path has just been added again.
            same.awaited += 1;
            let stand_in = same.stand_in.clone();
            known.push_back(same);
            return Some(stand_in);
        }
        make_room(&mut known, is_kept, text.len());
        let numbered = |number| numbered(number, text.len());
        let is_free = |stand_in: &[u8]| known.iter().all(|known| known.stand_in != *stand_in);
        // A request whose path was forgotten may still be on its way, and must not get the path of
        // another one. So numbers are reused as late as possible.
        let next =
            known.iter().map(|known| known.number).max().map_or(0, |last| last.wrapping_add(1));
        let free = (0..2 * MOST)
            .map(|at| next.wrapping_add(at))
            .find(|&number| is_free(&numbered(number)));
        let number = free.unwrap_or(next);
        let stand_in = numbered(number);
        known.push_back(Known { number, stand_in: stand_in.clone(), path, is_kept, awaited: 1 });
        Some(stand_in)
    }

    /// Returns the URI that the client sent. Must be called once for each request.
    pub(crate) fn as_sent(&self, uri: &Uri) -> Option<Uri> {
        let stand_in = uri.path_and_query()?.as_str().as_bytes();
        let mut all = self.lock();
        let at = all.iter().rposition(|known| known.stand_in == stand_in)?;
        let known = &mut all[at];
        let path = known.path.clone();
        known.awaited = known.awaited.saturating_sub(1);
        if !known.is_kept && known.awaited == 0 {
            all.remove(at);
        }
        let mut parts = uri.clone().into_parts();
        parts.path_and_query = Some(path);
        Uri::from_parts(parts).ok()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, VecDeque<Known>> {
        self.known.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// Forgets the oldest paths of a kind until there is room for another one of this length.
fn make_room(known: &mut VecDeque<Known>, is_kept: bool, length: usize) {
    while let Some(oldest) = without_room(known, is_kept, length) {
        if is_kept && known[oldest].awaited > 0 {
            // The dynamic table has dropped the path, but a request with it is still on its way.
            known[oldest].is_kept = false;
            make_room(known, false, 0);
        } else {
            known.remove(oldest);
        }
    }
}

/// Returns the oldest path of a kind if there is no room for another one of this length.
fn without_room(known: &VecDeque<Known>, is_kept: bool, length: usize) -> Option<usize> {
    let of_kind = || known.iter().filter(|known| known.is_kept == is_kept);
    let (beside, most) = if is_kept { (ENTRY, TABLE) } else { (0, MOST_WAITING) };
    let bytes: usize = of_kind().map(|known| beside + known.stand_in.len()).sum();
    let has_room = of_kind().count() < MOST && bytes + beside + length <= most;
    if has_room { None } else { known.iter().position(|known| known.is_kept == is_kept) }
}

/// Returns a path of this length that no client requests.
fn numbered(mut number: usize, length: usize) -> Vec<u8> {
    const DIGITS: [u8; 3] = [b'|', b'^', b'\\'];
    let mut stand_in = if length < SHORTEST_MARKED { b"/".to_vec() } else { MARK.to_vec() };
    stand_in.resize_with(length, || {
        let digit = DIGITS[number % DIGITS.len()];
        number /= DIGITS.len();
        digit
    });
    stand_in
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_have_the_length_of_their_path() {
        let paths = RawPaths::default();
        let stand_in = |text: &str| {
            paths.stand_in_for(text.as_bytes(), true).map(|text| String::from_utf8(text).unwrap())
        };
        for (text, encoded) in [
            ("/db?key=\"abc\"", "/db?key=%22abc%22"),
            ("/db?key=\"abd\"", "/db?key=%22abd%22"),
            ("/<a>`{\"b\"}?`{c}>", "/%3Ca%3E%60{\"b\"}?`{c}%3E"),
        ] {
            let uri = |path: &str| format!("https://a.example{path}").parse::<Uri>().unwrap();
            let first = stand_in(text).unwrap();
            assert_eq!((first.len(), Some(&first)), (text.len(), stand_in(text).as_ref()));
            assert_eq!(paths.as_sent(&uri(&first)), Some(uri(encoded)), "{text}");
            assert_eq!(paths.as_sent(&uri(encoded)), None);
        }
        let latin_1 = paths.stand_in_for(b"/caf\xe9", false).unwrap();
        let uri = format!("https://a{}", String::from_utf8(latin_1).unwrap()).parse().unwrap();
        assert_eq!(paths.as_sent(&uri).unwrap().path(), "/caf%E9");
        for path in ["/plain?a={b}|", "/ä", "/a b\"", "*", "x\"", "/?\"#"] {
            assert_eq!(stand_in(path), None, "{path}");
        }
    }

    #[test]
    fn indexed_paths_survive_other_requests() {
        let paths = RawPaths::default();
        let room = TABLE / (ENTRY + "/?\"0000000".len());
        let kept: Vec<_> = (0..room)
            .map(|at| paths.stand_in_for(format!("/?\"{at:07}").as_bytes(), true))
            .collect();
        for at in 0..1000 {
            assert!(paths.stand_in_for(format!("/?\"{at:07}").as_bytes(), false).is_some());
        }
        assert_eq!(paths.lock().len(), room + MOST);
        for (at, stand_in) in kept.into_iter().enumerate() {
            let uri = Uri::try_from(stand_in.unwrap()).unwrap();
            for _ in 0..2 {
                assert_eq!(paths.as_sent(&uri).unwrap().to_string(), format!("/?%22{at:07}"));
            }
        }
    }

    #[test]
    fn served_and_excess_paths_are_evicted() {
        let paths = RawPaths::default();
        let uri = |stand_in: Option<Vec<u8>>| Uri::try_from(stand_in.unwrap()).unwrap();
        let [one, same] = [(); 2].map(|()| uri(paths.stand_in_for(b"/?\"same-path", false)));
        assert!(paths.as_sent(&one).is_some() && paths.as_sent(&same).is_some());
        assert!(paths.lock().is_empty());
        for is_kept in [false, true] {
            for at in 0..2 * MOST {
                paths.stand_in_for(format!("/?\"{at:016000}").as_bytes(), is_kept).unwrap();
            }
        }
        let bytes: usize = paths.lock().iter().map(|known| known.stand_in.len()).sum();
        assert!((MOST_WAITING / 2..=MOST_WAITING).contains(&bytes), "{bytes}");
        // These are more than the dynamic table has room for.
        let long = |at| format!("/?\"{at:03000}");
        let sent = [1, 2, 3].map(|at| uri(paths.stand_in_for(long(at).as_bytes(), true)));
        for (at, uri) in [1, 2, 3].into_iter().zip(sent) {
            assert!(paths.as_sent(&uri).unwrap().to_string().ends_with(&at.to_string()));
        }
    }

    #[test]
    fn evicted_placeholders_do_not_resolve_to_other_paths() {
        let paths = RawPaths::default();
        let first = paths.stand_in_for(b"/?\"first-one", false).unwrap();
        for at in 0..2 * MOST {
            paths.stand_in_for(format!("/?\"{at:09}").as_bytes(), false).unwrap();
        }
        assert_eq!(paths.as_sent(&Uri::try_from(first).unwrap()), None);
    }

    #[test]
    fn requesting_a_placeholder_does_not_reveal_its_path() {
        let paths = RawPaths::default();
        let secret = paths.stand_in_for(b"/?secret=\"abc\"", false).unwrap();
        let other = paths.stand_in_for(&secret, false).unwrap();
        let path = paths.as_sent(&Uri::try_from(other).unwrap()).unwrap();
        assert!(path.path().starts_with("/%C2%80|"), "{path}");
    }
}
