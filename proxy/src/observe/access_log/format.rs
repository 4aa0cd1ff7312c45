//! Access log entries and their JSON, common and combined formats.

use std::fmt::{self, Display, Formatter, Write};
use std::net::IpAddr;
use std::time::Duration;

use http::{HeaderValue, Method, Version};
use time::{OffsetDateTime, UtcOffset};

use crate::config::PassthroughTarget;
use crate::observe::upstream_record::UpstreamAttempt;
use crate::trace_ids::TraceId;

/// The access log entry for a request. All client-supplied text is escaped to prevent log
/// injection.
pub(crate) struct Entry<'a> {
    /// When the request head was received.
    pub(crate) received: OffsetDateTime,
    /// Time from `received` to the last byte of the response.
    pub(crate) duration: Duration,
    pub(crate) client: IpAddr,
    /// The site's name; empty if the request belongs to no site.
    pub(crate) site: &'a str,
    /// The requested host if known, otherwise the site's name. Used in traces, not in the log.
    pub(crate) host: &'a str,
    /// The user whose password `basic-auth` verified.
    pub(crate) user: Option<&'a [u8]>,
    pub(crate) method: &'a Method,
    /// The path, with the query if `log.query` is set.
    pub(crate) target: &'a str,
    pub(crate) version: Version,
    /// The response's status; [`Self::CLIENT_GONE`] if there was no response.
    pub(crate) status: u16,
    /// Whether the client disconnected before the response. The status alone is ambiguous, since an
    /// upstream may also respond with 499.
    pub(crate) is_client_gone: bool,
    /// Bytes of the response's body that were sent.
    pub(crate) bytes: u64,
    /// Why the response was aborted, if it was: `closed`, `stalled` or `request`.
    pub(crate) abort_reason: Option<&'static str>,
    pub(crate) referer: Option<&'a HeaderValue>,
    pub(crate) user_agent: Option<&'a HeaderValue>,
    pub(crate) tls_version: &'a str,
    pub(crate) cipher_suite: &'a str,
    pub(crate) resumed: bool,
    /// The engine that signed the connection's handshake.
    pub(crate) signed_by: Option<&'a str>,
    /// The request's trace ID, if tracing is enabled.
    pub(crate) trace: Option<TraceId>,
    /// The last upstream server that the request was sent to.
    pub(crate) upstream: Option<&'a UpstreamAttempt>,
    /// Whether query strings are logged.
    pub(crate) with_query: bool,
}

impl<'a> Entry<'a> {
    /// The status logged if the client disconnected before the response, as in nginx.
    pub(crate) const CLIENT_GONE: u16 = 499;

    /// A JSON object.
    pub(super) fn json(&'a self) -> impl Display + 'a {
        fmt_fn(move |f| {
            write!(
                f,
                "{{\"time\":\"{}\",\"client\":\"{}\",\"site\":{},\"method\":{},\"target\":{},\
                 \"protocol\":\"{:?}\",\
                 \"status\":{},\"bytes\":{},\"seconds\":{:.6}",
                Rfc3339(self.received),
                Address(self.client),
                Json(self.site.as_bytes()),
                Json(self.method.as_str().as_bytes()),
                Json(self.target.as_bytes()),
                self.version,
                Number(self.status.into()),
                Number(self.bytes),
                self.duration.as_secs_f64(),
            )?;
            if let Some(abort_reason) = self.abort_reason {
                write!(f, ",\"broken\":\"{abort_reason}\"")?;
            }
            for (name, value) in [
                ("user", self.user),
                ("referer", self.referer()),
                ("user-agent", self.user_agent()),
            ] {
                if let Some(value) = value {
                    write!(f, ",\"{name}\":{}", Json(value))?;
                }
            }
            write!(
                f,
                ",\"tls\":\"{}\",\"cipher\":\"{}\",\"resumed\":{}",
                self.tls_version, self.cipher_suite, self.resumed
            )?;
            if let Some(trace) = self.trace {
                write!(f, ",\"trace_id\":\"{trace}\"")?;
            }
            if let Some(engine) = self.signed_by {
                write!(f, ",\"engine\":{}", Json(engine.as_bytes()))?;
            }
            if let Some(attempt) = self.upstream {
                write!(f, ",\"upstream\":{}", Json(attempt.url.to_string().as_bytes()))?;
                if let (Some(status), Some(head)) = (attempt.status, attempt.time_to_head) {
                    write!(
                        f,
                        ",\"upstream-status\":{status},\"upstream-head-seconds\":{:.6}",
                        head.as_secs_f64()
                    )?;
                }
                write!(f, ",\"upstream-seconds\":{:.6}", attempt.total.as_secs_f64())?;
            }
            f.write_char('}')
        })
    }

    /// `host ident user [date] "request" status bytes`.
    pub(super) fn common(&'a self) -> impl Display + 'a {
        fmt_fn(move |f| {
            write!(
                f,
                "{} - {} [{}] \"{} {} {:?}\" {} ",
                Address(self.client),
                self.user_field(),
                Ncsa(self.received),
                Quoted(self.method.as_str().as_bytes()),
                Quoted(self.target.as_bytes()),
                self.version,
                Number(self.status.into())
            )?;
            if self.bytes == 0 { f.write_char('-') } else { Number(self.bytes).fmt(f) }
        })
    }

    /// [`Self::common`] followed by `"referer" "user agent"`.
    pub(super) fn combined(&'a self) -> impl Display + 'a {
        fmt_fn(move |f| {
            let field = |value: Option<&'a [u8]>| Quoted(value.unwrap_or(b"-"));
            write!(
                f,
                "{} \"{}\" \"{}\"",
                self.common(),
                field(self.referer()),
                field(self.user_agent())
            )
        })
    }

    /// The user as one word, since the field has no quotation marks.
    fn user_field(&'a self) -> impl Display + 'a {
        fmt_fn(move |f| match self.user {
            Some(user) => f.write_str(&Quoted(user).to_string().replace(' ', "\\x20")),
            None => f.write_char('-'),
        })
    }

    fn user_agent(&self) -> Option<&'a [u8]> {
        self.user_agent.map(HeaderValue::as_bytes)
    }

    /// Returns the `Referer`. It may be a URL of the same site, so its query is redacted like the
    /// target's.
    fn referer(&self) -> Option<&'a [u8]> {
        let referer = self.referer?.as_bytes();
        let end = referer.iter().position(|&byte| byte == b'?').filter(|_| !self.with_query);
        Some(&referer[..end.unwrap_or(referer.len())])
    }
}

/// The access log entry for a passthrough connection, written when the connection closes.
pub(crate) struct PassthroughEntry<'a> {
    /// When the connection began.
    pub(crate) received: OffsetDateTime,
    pub(crate) duration: Duration,
    pub(crate) client: IpAddr,
    /// The passthrough's name.
    pub(crate) passthrough: &'a str,
    /// The server name that the client sent.
    pub(crate) sni: &'a str,
    /// The server that the connection was forwarded to.
    pub(crate) upstream: &'a PassthroughTarget,
    /// `ok`, `unreachable` or `broken`.
    pub(crate) result: &'a str,
    pub(crate) from_client: u64,
    pub(crate) to_client: u64,
}

impl<'a> PassthroughEntry<'a> {
    /// A JSON object.
    pub(super) fn json(&'a self) -> impl Display + 'a {
        fmt_fn(move |f| {
            write!(
                f,
                "{{\"time\":\"{}\",\"client\":\"{}\",\"passthrough\":{},\"sni\":{},\
                 \"result\":\"{}\",\"received\":{},\
                 \"bytes\":{},\"seconds\":{:.6},\"upstream\":{}}}",
                Rfc3339(self.received),
                Address(self.client),
                Json(self.passthrough.as_bytes()),
                Json(self.sni.as_bytes()),
                self.result,
                self.from_client,
                self.to_client,
                self.duration.as_secs_f64(),
                Json(self.upstream.to_string().as_bytes()),
            )
        })
    }

    /// The Common Log Format, with `PASSTHROUGH` as the method, the SNI as the target and 0 as the
    /// status.
    pub(super) fn common(&'a self) -> impl Display + 'a {
        fmt_fn(move |f| {
            write!(
                f,
                "{} - - [{}] \"PASSTHROUGH {} {}\" 0 {}",
                Address(self.client),
                Ncsa(self.received),
                Quoted(self.sni.as_bytes()),
                self.result,
                self.to_client
            )
        })
    }
}

/// Implements `Display` with a closure.
struct FmtFn<F>(F);

fn fmt_fn<F: Fn(&mut Formatter<'_>) -> fmt::Result>(f: F) -> FmtFn<F> {
    FmtFn(f)
}

impl<F: Fn(&mut Formatter<'_>) -> fmt::Result> Display for FmtFn<F> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        (self.0)(f)
    }
}

/// A JSON string (RFC 8259, section 7). Bytes that are not UTF-8 become U+FFFD.
struct Json<'a>(&'a [u8]);

impl Display for Json<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        let is_plain = |&byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        match std::str::from_utf8(self.0) {
            Ok(text) if self.0.iter().all(is_plain) => f.write_str(text)?,
            _ => self.escaped(f)?,
        }
        f.write_char('"')
    }
}

impl Json<'_> {
    fn escaped(&self, f: &mut Formatter<'_>) -> fmt::Result {
        String::from_utf8_lossy(self.0).chars().try_for_each(|c| match c {
            '"' | '\\' => write!(f, "\\{c}"),
            // Escape C1 controls too, and the separators that some programs treat as line ends.
            c if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}') => {
                write!(f, "\\u{:04x}", u32::from(c))
            }
            c => f.write_char(c),
        })
    }
}

/// Text between quotation marks in the NCSA formats. As in nginx and Apache, everything but
/// printable ASCII becomes `\xHH`.
struct Quoted<'a>(&'a [u8]);

impl Display for Quoted<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        // Write whole runs of plain bytes. Most values are a single run.
        let mut rest = self.0;
        while !rest.is_empty() {
            let (plain, others) =
                rest.split_at(rest.iter().position(|byte| !is_plain(byte)).unwrap_or(rest.len()));
            f.write_str(std::str::from_utf8(plain).unwrap_or_default())?;
            let (escaped, next) =
                others.split_at(others.iter().position(is_plain).unwrap_or(others.len()));
            escaped.iter().try_for_each(|byte| write!(f, "\\x{byte:02X}"))?;
            rest = next;
        }
        Ok(())
    }
}

/// Displays a number, faster than the standard formatter.
struct Number(u64);

impl Display for Number {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(itoa::Buffer::new().format(self.0))
    }
}

/// Displays an IP address like the standard library, with a fast path for IPv4.
struct Address(IpAddr);

impl Display for Address {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let IpAddr::V4(address) = self.0 else { return self.0.fmt(f) };
        let mut text = [b'.'; 15];
        let mut end = 0;
        for octet in address.octets() {
            // Each octet follows its dot, except for the first.
            let begin = if end == 0 { 0 } else { end + 1 };
            end = begin + 1 + usize::from(octet > 9) + usize::from(octet > 99);
            write_digits(&mut text[begin..end], octet.into());
        }
        f.write_str(std::str::from_utf8(&text[..end]).unwrap_or_default())
    }
}

/// Displays a time to the millisecond, with `Z` for UTC, as in `2026-11-25T16:03:09.500Z`.
struct Rfc3339(OffsetDateTime);

impl Display for Rfc3339 {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let date = self.0.date();
        let time = self.0.time();
        let offset = self.0.offset();
        let mut text = *b"0000-00-00T00:00:00.000+00:00";
        write_digits(&mut text[..4], date.year().unsigned_abs());
        write_digits(&mut text[5..7], u8::from(date.month()).into());
        write_digits(&mut text[8..10], date.day().into());
        write_digits(&mut text[11..13], time.hour().into());
        write_digits(&mut text[14..16], time.minute().into());
        write_digits(&mut text[17..19], time.second().into());
        write_digits(&mut text[20..23], time.millisecond().into());
        let length = if offset.is_utc() {
            text[23] = b'Z';
            24
        } else {
            let (sign, hours, minutes) = parts(offset);
            text[23] = sign;
            write_digits(&mut text[24..26], hours);
            write_digits(&mut text[27..29], minutes);
            29
        };
        f.write_str(std::str::from_utf8(&text[..length]).unwrap_or_default())
    }
}

/// Displays a time as in `10/Oct/2000:13:55:36 +0000`.
struct Ncsa(OffsetDateTime);

const MONTHS: [&[u8; 3]; 12] = [
    b"Jan", b"Feb", b"Mar", b"Apr", b"May", b"Jun", b"Jul", b"Aug", b"Sep", b"Oct", b"Nov", b"Dec",
];

impl Display for Ncsa {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let date = self.0.date();
        let time = self.0.time();
        let mut text = *b"00/Jan/0000:00:00:00 +0000";
        write_digits(&mut text[..2], date.day().into());
        text[3..6].copy_from_slice(MONTHS[usize::from(u8::from(date.month()) - 1)]);
        write_digits(&mut text[7..11], date.year().unsigned_abs());
        write_digits(&mut text[12..14], time.hour().into());
        write_digits(&mut text[15..17], time.minute().into());
        write_digits(&mut text[18..20], time.second().into());
        if !self.0.offset().is_utc() {
            let (sign, hours, minutes) = parts(self.0.offset());
            text[21] = sign;
            write_digits(&mut text[22..24], hours);
            write_digits(&mut text[24..26], minutes);
        }
        f.write_str(std::str::from_utf8(&text).unwrap_or_default())
    }
}

/// Returns sign, hours and minutes.
fn parts(offset: UtcOffset) -> (u8, u32, u32) {
    let (hours, minutes, _) = offset.as_hms();
    let sign = if offset.is_negative() { b'-' } else { b'+' };
    (sign, hours.unsigned_abs().into(), minutes.unsigned_abs().into())
}

/// Fills `digits` with `number`, zero-padded. Every line has a timestamp, and `{:02}` would cost as
/// much as the rest of the line.
fn write_digits(digits: &mut [u8], mut number: u32) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_formatted_like_std() {
        for text in ["0.0.0.0", "9.10.99.100", "255.255.255.255", "127.0.0.1", "::1", "2001:db8::7"]
        {
            let address: IpAddr = text.parse().unwrap();
            assert_eq!(Address(address).to_string(), text);
        }
    }
}
