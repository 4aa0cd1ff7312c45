//! Decides when a certificate is renewed, and when a failed renewal is tried again.

use std::time::Duration;

use keycore_sync::Backoff;
use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use x509_parser::extensions::ParsedExtension;

use super::directory::Directory;
use super::error::AcmeError;
use super::https::{HttpsClient, or_default};
use crate::certs::chain::{self, Chain};
use crate::config::AcmeUrl;

/// Maximum backoff after failures.
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(6 * 3600);

/// After this many failures, a name that fails its validation is considered dead. They take a month.
pub(super) const DEAD_NAME_FAILURES: u32 = 120;

/// The interval of attempts for a dead name. Let's Encrypt pauses a name after 1,152 failures, and
/// forgives one a day.
pub(super) const DEAD_NAME_INTERVAL: Duration = Duration::from_hours(48);

/// How long before a certificate expires its successor may lack names that fail validation.
const SUBSET_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// Certificates with a shorter lifetime are renewed halfway through it, as Let's Encrypt
/// recommends.
const SHORT_LIFETIME: Duration = Duration::from_secs(10 * 24 * 3600);

/// Number of consecutive early orders that get only a short cooldown. A CA may ask for early
/// renewals, for example after a mass revocation.
pub(super) const MAX_EARLY_ORDERS: u32 = 3;

/// Lifetimes are capped at this value, so that even a certificate that is valid until the year 9999
/// is renewed and its key replaced.
const MAX_LIFETIME: Duration = Duration::from_secs(400 * 24 * 3600);

/// How often to poll renewal information (ARI) if the CA sends no `Retry-After` (RFC 9773, section
/// 4.3).
pub(super) const DEFAULT_ARI_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// Maximum length of an explanation URL that is logged.
const MAX_URL_LEN: usize = 300;

/// Minimum interval for polling renewal information, even if the CA suggests a shorter one.
const MIN_ARI_INTERVAL: Duration = Duration::from_secs(60);

/// The renewal window that the CA suggests for a certificate (RFC 9773).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Window {
    /// In Unix time, because `OffsetDateTime` arithmetic overflows near the year 9999.
    start: i64,
    end: i64,
}

/// The CA's renewal information for a certificate.
#[derive(Debug)]
pub(super) struct RenewalSuggestion {
    pub(super) window: Window,
    /// How long to cache it.
    pub(super) ttl: Duration,
    /// The URL of a page that explains the suggested window.
    pub(super) explanation: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: SuggestedWindow,
    #[serde(default, rename = "explanationURL", deserialize_with = "or_default")]
    explanation: Option<String>,
}

#[derive(Debug, Deserialize)]
struct SuggestedWindow {
    start: String,
    end: String,
}

impl Window {
    /// Fetches a certificate's renewal information. Returns `None` if the CA does not support ARI.
    pub(super) async fn fetch(
        https: &HttpsClient,
        directory: &Directory,
        certificate: &str,
    ) -> Result<Option<RenewalSuggestion>, AcmeError> {
        let Some(base) = directory.renewal_info()? else { return Ok(None) };
        let url: AcmeUrl = format!("{}/{certificate}", base.to_string().trim_end_matches('/'))
            .parse()
            .map_err(|_| AcmeError::Malformed("renewalInfo"))?;
        let reply = https.get_renewal_info(&url).await?.success()?;
        let info = reply.json::<RenewalInfo>()?;
        Ok(Some(RenewalSuggestion {
            window: Self::from_info(&info)?,
            ttl: reply
                .retry_after()
                .unwrap_or(DEFAULT_ARI_INTERVAL)
                .clamp(MIN_ARI_INTERVAL, DEFAULT_ARI_INTERVAL * 4),
            explanation: info.explanation.filter(|url| is_web_url(url)),
        }))
    }

    fn from_info(info: &RenewalInfo) -> Result<Self, AcmeError> {
        let time = |text: &str| {
            let time = OffsetDateTime::parse(text, &Rfc3339);
            time.map(OffsetDateTime::unix_timestamp)
                .map_err(|_| AcmeError::Malformed("the suggested window"))
        };
        let SuggestedWindow { start, end } = &info.suggested_window;
        let window = Self { start: time(start)?, end: time(end)? };
        if window.start < window.end {
            Ok(window)
        } else {
            Err(AcmeError::Malformed("the suggested window"))
        }
    }

    /// Whether the window suggests that the CA has revoked `chain`. ARI has no status for that:
    /// the CA moves the window into the past. A regular window ends too while orders fail, but it
    /// surrounds the usual renewal time.
    pub(super) fn suggests_revocation(&self, chain: &Chain, now: OffsetDateTime) -> bool {
        let usual = default_renewal_time(chain, 0.0).unix_timestamp();
        self.end < now.unix_timestamp() && !(self.start..=self.end).contains(&usual)
    }

    /// Returns the time at `fraction` of the window, but no later than `latest`: a CA must not be
    /// able to make a certificate expire.
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "ten thousand years in seconds fit in an f64"
    )]
    pub(super) fn renewal_time(&self, fraction: f64, latest: OffsetDateTime) -> OffsetDateTime {
        let offset = (self.end.saturating_sub(self.start) as f64 * fraction) as i64;
        let timestamp = self.start.saturating_add(offset).min(latest.unix_timestamp());
        OffsetDateTime::from_unix_timestamp(timestamp).unwrap_or(latest)
    }
}

/// Whether this is an HTTP or HTTPS URL that is safe to log.
fn is_web_url(url: &str) -> bool {
    let is_web = url.starts_with("https://") || url.starts_with("http://");
    is_web && url.len() <= MAX_URL_LEN && url.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Returns the renewal time to use without ARI: after two thirds of the lifetime, or half of a
/// short one. `fraction` moves it earlier by up to a thirtieth of the lifetime, so that
/// certificates issued together are not renewed together.
pub(super) fn default_renewal_time(chain: &Chain, fraction: f64) -> OffsetDateTime {
    let lifetime = lifetime(chain);
    chain.not_before() + lifetime.mul_f64(renewal_fraction(lifetime) - fraction / 30.0)
}

fn renewal_fraction(lifetime: Duration) -> f64 {
    if lifetime < SHORT_LIFETIME { 0.5 } else { 2.0 / 3.0 }
}

/// Returns the latest renewal time, whatever the CA suggests: after nine tenths of the lifetime.
pub(super) fn latest_renewal_time(chain: &Chain) -> OffsetDateTime {
    chain.not_before() + lifetime(chain).mul_f64(0.9)
}

/// Returns when it becomes better to renew some of the certificate's names than none: at the start
/// of its last week or third, whichever is shorter.
pub(super) fn subset_time(chain: &Chain) -> OffsetDateTime {
    chain.not_after() - SUBSET_PERIOD.min(lifetime(chain) / 3)
}

/// Returns the certificate's lifetime, capped at [`MAX_LIFETIME`].
pub(super) fn lifetime(chain: &Chain) -> Duration {
    Duration::try_from(chain.not_after() - chain.not_before()).unwrap_or_default().min(MAX_LIFETIME)
}

/// Returns the minimum delay after a successful order. It is normally `base`, which is short
/// because a CA may ask for an immediate renewal. After several early orders, or if the certificate
/// was already due when issued, it is 60 times `base` (an hour by default) or a twentieth of the
/// lifetime, whichever is longer.
pub(super) fn cooldown(
    lifetime: Duration,
    base: Duration,
    early_orders: u32,
    due_at_issuance: bool,
) -> Duration {
    if early_orders < MAX_EARLY_ORDERS && !due_at_issuance {
        base
    } else {
        base.saturating_mul(60).max(lifetime / 20)
    }
}

/// Whether an order was early: less than a third of the lifetime after the previous one.
pub(super) fn is_early(since: Duration, lifetime: Duration) -> bool {
    since < lifetime / 3
}

/// Whether a key of this age may be rotated. Without this limit, a CA could fill the engines with
/// keys by requesting one renewal after another. The limit is at most a third of the lifetime,
/// because short-lived certificates are renewed slightly before half of it.
pub(super) fn may_rotate_key(age: Duration, lifetime: Duration) -> bool {
    age >= (lifetime / 3).min(Duration::from_secs(24 * 3600))
}

/// Returns the delay after this many consecutive failures: `base`, doubled each time and jittered,
/// or the CA's `Retry-After` if that is longer. `lifetime` is that of the site's certificate,
/// unless it has no valid one.
pub(super) fn backoff(
    failures: u32,
    base: Duration,
    lifetime: Option<Duration>,
    requested: Option<Duration>,
) -> Duration {
    // Even a certificate for a few hours gets several attempts in its last third.
    let limit = lifetime.map_or(MAX_BACKOFF, |lifetime| (lifetime / 24).max(base).min(MAX_BACKOFF));
    let jittered = Backoff::new(base, limit).with_jitter().delay_after(failures.max(1));
    requested.map_or(jittered, |requested| jittered.max(requested))
}

/// Returns the minimum delay after this many failures of a name. It ends by `next_subset`, when the
/// site's other names need a new certificate.
pub(super) fn dead_name_pause(
    failures: u32,
    next_subset: Option<OffsetDateTime>,
    now: OffsetDateTime,
) -> Duration {
    match next_subset {
        _ if failures < DEAD_NAME_FAILURES => Duration::ZERO,
        Some(time) => Duration::try_from(time - now).unwrap_or_default().min(DEAD_NAME_INTERVAL),
        None => DEAD_NAME_INTERVAL,
    }
}

/// Returns the certificate's ARI identifier (RFC 9773, section 4.1); `None` if it has no CA
/// key identifier.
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

/// Describes a failure to get the renewal information of the CA at `directory`.
pub(super) fn ari_warning(directory: &AcmeUrl, reason: &AcmeError) -> String {
    format!(
        "a revocation by {} would cause no renewal, because its renewal information is \
         unavailable: {reason}",
        directory.host()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_time_is_within_the_window_and_capped() {
        let window = |start: &str, end: &str| {
            let suggested_window = SuggestedWindow { start: start.to_owned(), end: end.to_owned() };
            Window::from_info(&RenewalInfo { suggested_window, explanation: None })
        };
        let two_days = window("2026-01-02T04:00:00Z", "2026-01-04T04:00:00Z").unwrap();
        let latest = time::macros::datetime!(2026-03-01 00:00 UTC);
        assert_eq!(
            two_days.renewal_time(0.5, latest),
            time::macros::datetime!(2026-01-03 04:00 UTC)
        );
        for (start, end) in [
            ("9000-01-01T00:00:00Z", "9001-01-01T00:00:00Z"),
            ("9999-12-31T23:59:58-23:59", "9999-12-31T23:59:59-23:59"),
            ("0000-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59"),
        ] {
            // The window may be rejected or clamped, but must not cause a panic.
            if let Ok(far) = window(start, end) {
                assert!(far.renewal_time(0.99, latest) <= latest, "{start}");
            }
        }
        assert_eq!(
            window("9000-01-01T00:00:00Z", "9001-01-01T00:00:00Z")
                .unwrap()
                .renewal_time(0.0, latest),
            latest
        );
        assert!(window("2026-01-04T04:00:00Z", "2026-01-02T04:00:00Z").is_err());
        assert!(window("soon", "2026-01-02T04:00:00Z").is_err());
    }

    #[test]
    fn orders_and_key_rotations_have_cooldowns() {
        let minute = Duration::from_secs(60);
        let hour = Duration::from_secs(3600);
        let day = Duration::from_secs(24 * 3600);
        assert_eq!(cooldown(day * 90, minute, 0, false), minute);
        assert_eq!(cooldown(day * 90, minute, 2, false), minute);
        assert_eq!(cooldown(day * 90, minute, 3, false), day * 90 / 20);
        assert_eq!(cooldown(Duration::ZERO, minute, 0, true), hour);
        assert!(is_early(day * 29, day * 90) && !is_early(day * 31, day * 90));
        assert!(!may_rotate_key(hour, day * 90) && may_rotate_key(day, day * 90));
        assert!(may_rotate_key(hour, hour * 2) && !may_rotate_key(minute, hour));
    }

    #[test]
    fn a_dead_name_is_never_paused_and_delays_no_other_name() {
        let day = Duration::from_hours(24);
        for lifetime in [None, Some(day * 90), Some(day * 45), Some(Duration::from_hours(160))] {
            let cycle = lifetime.map(|it| it - SUBSET_PERIOD.min(it / 3));
            let start = OffsetDateTime::UNIX_EPOCH;
            let mut now = start;
            let mut next_subset = cycle.map(|cycle| now + cycle);
            // Let's Encrypt's bucket of failures, in days until it is empty.
            let mut level = Duration::ZERO;
            let mut failures = 0;
            while now < start + day * 3650 {
                failures += 1;
                level += day;
                assert!(level < day * 200, "{lifetime:?}: {failures} failures by {now}");
                if let Some(due) = next_subset.filter(|&due| due <= now) {
                    assert!(now <= due + 2 * MAX_BACKOFF, "{lifetime:?}: {due} was missed");
                    next_subset = cycle.map(|cycle| now + cycle);
                }
                let usual = backoff(failures, Duration::from_mins(1), lifetime, None);
                let pause = usual.max(dead_name_pause(failures, next_subset, now));
                now += pause;
                level = level.saturating_sub(pause);
            }
        }
    }

    #[test]
    fn short_lived_certificates_are_renewed_halfway() {
        let day = Duration::from_secs(24 * 3600);
        assert!(
            renewal_fraction(day * 6) < 0.51
                && renewal_fraction(day * 10) > 0.66
                && renewal_fraction(day * 90) > 0.66
        );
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
            assert_eq!(is_web_url(url), is_shown, "{url}");
        }
    }

    #[test]
    fn backoff_doubles_up_to_a_limit_and_respects_retry_after() {
        let base = Duration::from_secs(60);
        for (failures, at_least, at_most) in [
            (1, 45, 75),
            (2, 90, 150),
            (5, 720, 1200),
            (9, 11_520, 19_200),
            (10, 16_200, 27_000),
            (200, 16_200, 27_000),
        ] {
            let backoff = backoff(failures, base, None, None).as_secs();
            assert!((at_least..=at_most).contains(&backoff), "{failures}: {backoff}");
        }
        let hour = Duration::from_secs(3600);
        assert_eq!(backoff(1, base, Some(hour), Some(hour)), hour);
        for (lifetime, limit) in [(hour * 160, hour * 6), (hour * 24, hour), (base, base)] {
            let backoff = backoff(200, base, Some(lifetime), None);
            assert!(
                (limit * 3 / 4..=limit * 5 / 4).contains(&backoff),
                "{lifetime:?}: {backoff:?}"
            );
        }
    }
}
