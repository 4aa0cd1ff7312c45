//! The result of a check, as text and as JSON.

use std::fmt;
use std::time::Duration;

use keycore_wire::{DeviceName, SignatureScheme};
use serde::Serialize;

use crate::failure::Failure;
use crate::protocol::DeviceInfo;

/// More sessions are not recommended once this share of the best rate is reached.
const GOOD_ENOUGH: f64 = 0.9;

#[derive(Default, Serialize)]
pub(super) struct Report {
    device: String,
    description: String,
    /// The sessions that could be opened.
    pub(super) sessions: u16,
    mechanisms: Vec<String>,
    pub(super) keys: Vec<KeyReport>,
    pub(super) rate_scheme: Option<&'static str>,
    pub(super) rates: Vec<Rate>,
    /// The most signatures per second.
    rate: Option<f64>,
    best_sessions: Option<u16>,
    /// Whether the link has `uri = "none"`, and so no device to reach.
    #[serde(skip)]
    pub(super) only_unseals: bool,
    pub(super) notes: Vec<String>,
    ok: bool,
    pub(super) error: Option<String>,
}

impl Report {
    pub(super) fn new(device: &DeviceName, info: DeviceInfo) -> Self {
        let DeviceInfo { description, mechanisms, sessions } = info;
        Self { device: device.to_string(), description, sessions, mechanisms, ..Self::default() }
    }

    /// Fills in the conclusions.
    pub(super) fn finish(&mut self, error: Option<String>) {
        self.rate = self.rates.iter().map(|rate| rate.per_second).reduce(f64::max);
        let enough = self.rate.unwrap_or_default() * GOOD_ENOUGH;
        let best = self.rates.iter().find(|rate| rate.per_second >= enough);
        self.best_sessions = best.map(|rate| rate.sessions);
        self.ok = error.is_none();
        self.error = error;
    }

    /// Adds an error to a finished report.
    pub(super) fn fail(&mut self, error: &str) {
        self.ok = false;
        let earlier = self.error.take().map(|earlier| earlier + "; ");
        self.error = Some(earlier.unwrap_or_default() + error);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "device {}: {}", self.device, self.description)?;
        writeln!(f, "open sessions: {}", self.sessions)?;
        if !self.mechanisms.is_empty() {
            writeln!(f, "RSA and EC mechanisms: {}", self.mechanisms.join(" "))?;
        }
        if self.only_unseals {
            writeln!(f, "the link only unseals, so signing is not checked")?;
        } else if self.keys.is_empty() {
            writeln!(f, "the device is reachable; pass --key to check signing")?;
        }
        for key in &self.keys {
            write!(f, "{key}")?;
        }
        if let Some((scheme, best)) = self.rate_scheme.zip(self.best_sessions) {
            writeln!(f, "signatures per second with {scheme}:")?;
            for Rate { sessions, per_second } in &self.rates {
                writeln!(f, "  sessions = {sessions:<3} {per_second:>10.1}")?;
            }
            let more = if best == self.sessions { " (more were not tried)" } else { "" };
            writeln!(f, "best setting: sessions = {best}{more}")?;
        }
        for note in &self.notes {
            writeln!(f, "note: {note}")?;
        }
        if self.ok { writeln!(f, "device {}: ok", self.device) } else { Ok(()) }
    }
}

#[derive(Default, Serialize)]
pub(super) struct KeyReport {
    key: String,
    pub(super) algorithm: Option<&'static str>,
    pub(super) extractable: Option<bool>,
    /// Why no scheme could be tried.
    pub(super) error: Option<String>,
    /// Whether the public key is unknown, so that no signature could be verified.
    #[serde(skip)]
    pub(super) is_untested: bool,
    /// Whether a scheme of TLS 1.3 works.
    pub(super) tls: bool,
    pub(super) schemes: Vec<SchemeReport>,
}

impl KeyReport {
    pub(super) fn new(key: String) -> Self {
        Self { key, ..Self::default() }
    }

    pub(super) fn signs(&self) -> bool {
        self.schemes.iter().any(|scheme| scheme.error.is_none())
    }
}

impl fmt::Display for KeyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let algorithm = self.algorithm.map(|name| format!(" ({name})")).unwrap_or_default();
        let verdict = match &self.error {
            Some(error) => error,
            None if self.tls => "usable for TLS",
            None => "not usable for TLS",
        };
        let warning =
            if self.extractable == Some(true) { "; a copy may exist elsewhere" } else { "" };
        writeln!(f, "{}{algorithm}: {verdict}{warning}", self.key)?;
        for SchemeReport { scheme, latency_ms, error } in &self.schemes {
            match error {
                Some(error) => writeln!(f, "  {scheme:<24} {error}")?,
                None => writeln!(f, "  {scheme:<24} {:.1} ms", latency_ms.unwrap_or_default())?,
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
pub(super) struct SchemeReport {
    scheme: &'static str,
    latency_ms: Option<f64>,
    error: Option<String>,
}

impl SchemeReport {
    pub(super) fn new(scheme: SignatureScheme, result: Result<Duration, Failure>) -> Self {
        Self {
            scheme: scheme.name(),
            latency_ms: result.as_ref().ok().map(|latency| latency.as_secs_f64() * 1000.0),
            error: result.err().map(|failure| failure.to_string()),
        }
    }
}

#[derive(Serialize)]
pub(super) struct Rate {
    pub(super) sessions: u16,
    pub(super) per_second: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fewest_sessions_near_the_best_rate_are_recommended() {
        let rates = [(1, 200.0), (2, 395.0), (4, 760.0), (8, 790.0), (16, 700.0)];
        let rates = rates.map(|(sessions, per_second)| Rate { sessions, per_second }).into();
        let mut report = Report { rates, ..Report::default() };
        report.finish(None);
        assert_eq!((report.rate, report.best_sessions), (Some(790.0), Some(4)));
    }
}
