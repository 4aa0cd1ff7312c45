//! Decides when a certificate is renewed, and when a failed renewal is tried again.

use std::time::Duration;

use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use x509_parser::extensions::ParsedExtension;

use super::directory::Directory;
use super::error::Failure;
use super::https::Https;
use super::random_fraction;
use crate::certs::chain::{self, Chain};
use crate::config::AcmeUrl;

/// Longest pause after failures.
const LONGEST_PAUSE: Duration = Duration::from_secs(6 * 3600);

/// Certificates with a shorter life are renewed at half of it, as Let's Encrypt recommends.
const SHORT_LIFE: Duration = Duration::from_secs(10 * 24 * 3600);

/// How many orders may follow one another after a short pause only. An authority may advise early
/// renewals, as after a mass revocation.
const EARLY_ORDERS: u32 = 3;

/// A longer life counts as this one. So a certificate that is valid until the year 9999 is renewed,
/// too, and its key replaced.
const LONGEST_LIFE: Duration = Duration::from_secs(400 * 24 * 3600);

/// How often the authority is asked when a certificate should be renewed, if it does not say (RFC
/// 9773, section 4.3).
pub(super) const ASK_AGAIN: Duration = Duration::from_secs(6 * 3600);

/// Longest URL of an explanation that is logged, in characters.
const LONGEST_PAGE: usize = 300;

/// The shortest time after which the authority is asked again, even if it suggests a shorter one.
const LEAST_ASK: Duration = Duration::from_secs(60);

/// When a certificate should be renewed, as its authority says (RFC 9773).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Window {
    /// In Unix time: the type for dates can't compute with times near the year 9999.
    start: i64,
    end: i64,
}

/// What an authority says about a certificate's renewal.
#[derive(Debug)]
pub(super) struct Advice {
    pub(super) window: Window,
    /// How long this advice is used.
    pub(super) holds: Duration,
    /// The URL of a page that explains the advice.
    pub(super) explanation: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: SuggestedWindow,
    #[serde(default, rename = "explanationURL")]
    explanation: Option<String>,
}

#[derive(Debug, Deserialize)]
struct SuggestedWindow {
    start: String,
    end: String,
}

impl Window {
    /// Asks the authority when to renew a certificate. `None` if it does not offer that
    /// information.
    pub(super) async fn ask(
        https: &Https,
        directory: &Directory,
        certificate: &str,
    ) -> Result<Option<Advice>, Failure> {
        let Some(base) = &directory.renewal_info else { return Ok(None) };
        let url: AcmeUrl = format!("{}/{certificate}", base.to_string().trim_end_matches('/'))
            .parse()
            .map_err(|_| Failure::Malformed("renewalInfo"))?;
        let reply = https.request(http::Method::GET, &url, None).await?.success()?;
        let info = reply.json::<RenewalInfo>()?;
        Ok(Some(Advice {
            window: Self::of(&info)?,
            holds: reply.retry_after().unwrap_or(ASK_AGAIN).clamp(LEAST_ASK, ASK_AGAIN * 4),
            explanation: info.explanation.filter(|url| is_page(url)),
        }))
    }

    fn of(info: &RenewalInfo) -> Result<Self, Failure> {
        let time = |text: &str| {
            let time = OffsetDateTime::parse(text, &Rfc3339);
            time.map(OffsetDateTime::unix_timestamp)
                .map_err(|_| Failure::Malformed("the suggested window"))
        };
        let SuggestedWindow { start, end } = &info.suggested_window;
        let window = Self { start: time(start)?, end: time(end)? };
        if window.start < window.end {
            Ok(window)
        } else {
            Err(Failure::Malformed("the suggested window"))
        }
    }

    /// Returns the time at the given part of the window, but not after `latest`: an authority must
    /// not be able to let a certificate expire.
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "seconds of ten thousand years"
    )]
    pub(super) fn at(&self, fraction: f64, latest: OffsetDateTime) -> OffsetDateTime {
        let into = (self.end.saturating_sub(self.start) as f64 * fraction) as i64;
        let at = self.start.saturating_add(into).min(latest.unix_timestamp());
        OffsetDateTime::from_unix_timestamp(at).unwrap_or(latest)
    }
}

/// Whether this is the URL of a web page, which people can open.
fn is_page(url: &str) -> bool {
    let is_web = url.starts_with("https://") || url.starts_with("http://");
    is_web && url.len() <= LONGEST_PAGE && url.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Returns when to renew a certificate if the authority gives no advice: at two thirds of its life,
/// or at half of a short one. `fraction` makes that earlier by up to a thirtieth of its life, so
/// that certificates that were made together are not renewed together.
pub(super) fn without_advice(chain: &Chain, fraction: f64) -> OffsetDateTime {
    let life = life(chain);
    chain.not_before() + life.mul_f64(part_of(life) - fraction / 30.0)
}

fn part_of(life: Duration) -> f64 {
    if life < SHORT_LIFE { 0.5 } else { 2.0 / 3.0 }
}

/// Returns the latest time to renew a certificate, whatever its authority says: a tenth of its life
/// before its end.
pub(super) fn latest(chain: &Chain) -> OffsetDateTime {
    chain.not_before() + life(chain).mul_f64(0.9)
}

/// Returns the life of a certificate, but not more than [`LONGEST_LIFE`].
pub(super) fn life(chain: &Chain) -> Duration {
    Duration::try_from(chain.not_after() - chain.not_before()).unwrap_or_default().min(LONGEST_LIFE)
}

/// Returns the pause after a success. It is `first`, which is short, because an authority may
/// advise to renew at once. After some early orders, and after a certificate that was due for
/// renewal when it was issued, it is sixty times as long, which is an hour by default, or a
/// twentieth of the certificate's life if that is more.
pub(super) fn rest(life: Duration, first: Duration, early: u32, born_due: bool) -> Duration {
    if early < EARLY_ORDERS && !born_due { first } else { first.saturating_mul(60).max(life / 20) }
}

/// Whether an order came early: less than a third of the certificate's life after the last one.
pub(super) fn is_early(since: Duration, life: Duration) -> bool {
    since < life / 3
}

/// Whether a key of this age may be replaced. Without this limit, an authority could fill the
/// engines with keys by advising one renewal after the other. Certificates with a short life are
/// renewed a bit before half of it.
pub(super) fn old_enough(age: Duration, life: Duration) -> bool {
    age >= (life / 3).min(Duration::from_secs(24 * 3600))
}

/// Returns the pause after this many failures in a row: `first`, doubled each time, or the time
/// that the authority asked for if that is longer.
pub(super) fn pause(failures: u32, first: Duration, asked: Option<Duration>) -> Duration {
    let doubled =
        first.saturating_mul(1_u32.checked_shl(failures.saturating_sub(1)).unwrap_or(u32::MAX));
    let jittered = doubled.min(LONGEST_PAUSE).mul_f64(0.75 + random_fraction() / 2.0);
    asked.map_or(jittered, |asked| jittered.max(asked))
}

/// The name of a certificate at its authority (RFC 9773, section 4.1); `None` if it does not name
/// its issuer's key.
pub(super) fn certificate_id(chain: &Chain) -> Option<String> {
    let parsed = chain::parse(chain.leaf()).ok()?;
    let issuer =
        parsed.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(identifier) => {
                identifier.key_identifier.as_ref()
            }
            _ => None,
        })?;
    let encode = |bytes: &[u8]| data_encoding::BASE64URL_NOPAD.encode(bytes);
    Some(format!("{}.{}", encode(issuer.0), encode(parsed.raw_serial())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_a_time_in_it_and_never_backwards() {
        let window = |start: &str, end: &str| {
            let suggested_window = SuggestedWindow { start: start.to_owned(), end: end.to_owned() };
            Window::of(&RenewalInfo { suggested_window, explanation: None })
        };
        let two_days = window("2026-01-02T04:00:00Z", "2026-01-04T04:00:00Z").unwrap();
        let latest = time::macros::datetime!(2026-03-01 00:00 UTC);
        assert_eq!(two_days.at(0.5, latest), time::macros::datetime!(2026-01-03 04:00 UTC));
        for (start, end) in [
            ("9000-01-01T00:00:00Z", "9001-01-01T00:00:00Z"),
            ("9999-12-31T23:59:58-23:59", "9999-12-31T23:59:59-23:59"),
            ("0000-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59"),
        ] {
            // The window may be refused or bounded, but nothing panics.
            if let Ok(far) = window(start, end) {
                assert!(far.at(0.99, latest) <= latest, "{start}");
            }
        }
        assert_eq!(
            window("9000-01-01T00:00:00Z", "9001-01-01T00:00:00Z").unwrap().at(0.0, latest),
            latest
        );
        assert!(window("2026-01-04T04:00:00Z", "2026-01-02T04:00:00Z").is_err());
        assert!(window("soon", "2026-01-02T04:00:00Z").is_err());
    }

    #[test]
    fn successes_and_new_keys_have_their_pauses() {
        let (minute, hour, day) =
            (Duration::from_secs(60), Duration::from_secs(3600), Duration::from_secs(24 * 3600));
        assert_eq!(rest(day * 90, minute, 0, false), minute);
        assert_eq!(rest(day * 90, minute, 2, false), minute);
        assert_eq!(rest(day * 90, minute, 3, false), day * 90 / 20);
        assert_eq!(rest(Duration::ZERO, minute, 0, true), hour);
        assert!(is_early(day * 29, day * 90) && !is_early(day * 31, day * 90));
        assert!(!old_enough(hour, day * 90) && old_enough(day, day * 90));
        assert!(old_enough(hour, hour * 2) && !old_enough(minute, hour));
    }

    #[test]
    fn short_lives_are_renewed_at_half() {
        let day = Duration::from_secs(24 * 3600);
        assert!(part_of(day * 6) < 0.51 && part_of(day * 10) > 0.66 && part_of(day * 90) > 0.66);
    }

    #[test]
    fn explanations_are_web_pages() {
        for (url, is_shown) in [
            ("https://ca.example/incident?id=1", true),
            ("http://ca.example/", true),
            ("javascript:alert(1)", false),
            ("https://ca.example/\r\nERROR forged", false),
            ("https://ca.example/\u{202e}", false),
        ] {
            assert_eq!(is_page(url), is_shown, "{url}");
        }
    }

    #[test]
    fn pauses_double_within_bounds_and_heed_the_authority() {
        let first = Duration::from_secs(60);
        for (failures, at_least, at_most) in [
            (1, 45, 75),
            (2, 90, 150),
            (5, 720, 1200),
            (9, 11_520, 19_200),
            (10, 16_200, 27_000),
            (200, 16_200, 27_000),
        ] {
            let pause = pause(failures, first, None).as_secs();
            assert!((at_least..=at_most).contains(&pause), "{failures}: {pause}");
        }
        assert_eq!(pause(1, first, Some(Duration::from_secs(3600))).as_secs(), 3600);
    }
}
