//! Engine metrics, aggregated over all workers.

use keycore_wire::{DeviceStatus, MonitoringReport, StoreStatus};

use super::EngineStatus;
use crate::finding::Kind;
use crate::metrics::{Collector, Page};
use crate::signing::keys::SignerStatus;

impl EngineStatus {
    fn write_devices(&self, page: &mut Page) {
        type Gauge = fn(&DeviceStatus) -> f64;
        type Count = fn(&DeviceStatus) -> u64;
        if self.devices.is_empty() {
            return;
        }
        let gauges: [(&str, &str, Gauge); 3] = [
            ("hsm_proxy_device_up", "Whether the engine can use the device.", |device| {
                u8::from(device.problem.is_none()).into()
            }),
            ("hsm_proxy_device_queue", "Signatures that are waiting or in progress.", |device| {
                device.queue.into()
            }),
            ("hsm_proxy_device_seconds", "Recent time for one signature.", |device| {
                f64::from(device.latency_us) / 1e6
            }),
        ];
        for (name, help, value) in gauges {
            let mut family = page.gauge(name, help);
            for (engine, device) in &self.devices {
                family
                    .series(&[("engine", engine), ("device", device.name.as_str())], value(device));
            }
        }
        let counts: [(&str, &str, Count); 4] = [
            ("hsm_proxy_device_signatures_total", "Signatures of the device.", |device| {
                device.signatures
            }),
            (
                "hsm_proxy_device_refused_total",
                "Requests refused because the device was busy or unavailable.",
                |device| device.refused,
            ),
            (
                "hsm_proxy_device_wrong_signatures_total",
                "Signatures of the device that did not verify and were discarded.",
                |device| device.wrong_signatures,
            ),
            ("hsm_proxy_device_restarts_total", "Restarts of the device's library.", |device| {
                device.restarts
            }),
        ];
        for (name, help, count) in counts {
            let mut family = page.counter(name, help);
            for (engine, device) in &self.devices {
                family
                    .series(&[("engine", engine), ("device", device.name.as_str())], count(device));
            }
        }
    }

    fn write_login(&self, page: &mut Page) {
        page.gauge("hsm_proxy_login_failing", "Whether the proxy can't get a new session.")
            .value(u8::from(self.login.is_some()));
        let mut left =
            page.gauge("hsm_proxy_session_left_seconds", "Time left while the login fails.");
        if let Some(failure) = &self.login {
            left.value(failure.time_left.as_secs());
        }
    }

    fn write_stores(&self, page: &mut Page) {
        type Value = fn(&StoreStatus) -> Option<u32>;
        let gauges: [(&str, &str, Value); 2] = [
            (
                "hsm_proxy_engine_signs_for_seconds",
                "Time until the engine stops signing unless it hears from the shared store.",
                |status| status.signs_for_secs,
            ),
            (
                "hsm_proxy_engine_store_up",
                "Whether the engine can read from and write to the shared store.",
                |status| status.signs_for_secs.map(|_| status.problem.is_none().into()),
            ),
        ];
        for (name, help, value) in gauges {
            let mut family = page.gauge(name, help);
            for (engine, status) in &self.stores {
                if let Some(value) = value(status) {
                    family.series(&[("engine", engine)], value);
                }
            }
        }
        let mut warnings = page.gauge(
            "hsm_proxy_engine_warning",
            "Whether the engine or one of its devices has a warning; /readyz has the text.",
        );
        let findings = self.findings();
        for (engine, _) in &self.stores {
            let warns =
                findings.iter().any(|it| it.kind == Kind::EngineWarning && it.subject == *engine);
            warnings.series(&[("engine", engine)], u8::from(warns));
        }
    }

    fn write_backups(&self, page: &mut Page) {
        type Value = fn(&MonitoringReport) -> Option<u64>;
        let gauges: [(&str, &str, Value); 2] = [
            (
                "hsm_proxy_engine_last_backup_timestamp_seconds",
                "Unix time of the cluster's last successful backup; 0 if none was made yet.",
                |report| match report.last_backup {
                    Some(time) => Some(time.0 / 1000),
                    None => report.backup_interval_secs.map(|_| 0),
                },
            ),
            (
                "hsm_proxy_engine_backup_interval_seconds",
                "The interval between scheduled backups.",
                |report| report.backup_interval_secs.map(u64::from),
            ),
        ];
        for (name, help, value) in gauges {
            let mut family = page.gauge(name, help);
            for (engine, report) in &self.reports {
                if let Some(value) = value(report) {
                    family.series(&[("engine", engine)], value);
                }
            }
        }
    }
}

impl Collector for EngineStatus {
    fn write(&self, page: &mut Page) {
        if self.signers.is_empty() {
            return;
        }
        self.write_login(page);
        let counts = &self.counts;
        for (name, help, count) in [
            ("hsm_proxy_signatures_total", "Signatures requested from engines.", counts.calls),
            (
                "hsm_proxy_signature_failures_total",
                "Signatures that timed out or that engines refused.",
                counts.failures,
            ),
            (
                "hsm_proxy_failovers_total",
                "Requests retried on another engine after a lost connection, no response, or an \
                 engine-specific refusal.",
                counts.failovers,
            ),
            (
                "hsm_proxy_hedges_total",
                "Requests sent to a second engine because the answer was late.",
                counts.hedges,
            ),
            ("hsm_proxy_hedge_wins_total", "Hedges whose answer came first.", counts.hedge_wins),
        ] {
            page.counter(name, help).value(count);
        }
        let mut up = page.gauge("hsm_proxy_engine_up", "Whether all workers use the engine.");
        for signer in &self.signers {
            up.series(&[("engine", &signer.name)], u8::from(signer.up));
        }
        type Count = fn(&SignerStatus) -> u64;
        let counts: [(&str, &str, Count); 4] = [
            ("hsm_proxy_engine_answers_total", "Answers of the engine.", |signer| signer.answers),
            (
                "hsm_proxy_engine_losses_total",
                "Times that the connection to the engine was lost.",
                |signer| signer.losses,
            ),
            (
                "hsm_proxy_engine_silences_total",
                "Times that the engine was considered frozen.",
                |signer| signer.silences,
            ),
            (
                "hsm_proxy_engine_timed_answers_total",
                "Responses to signing and similar requests that arrived first among the engines \
                 asked.",
                |signer| signer.timed_answers,
            ),
        ];
        for (name, help, count) in counts {
            let mut family = page.counter(name, help);
            for signer in &self.signers {
                family.series(&[("engine", &signer.name)], count(signer));
            }
        }
        let mut times = page.counter(
            "hsm_proxy_engine_answer_seconds_total",
            "Total round-trip time of the timed responses.",
        );
        for signer in &self.signers {
            times.series(&[("engine", &signer.name)], signer.answer_time.as_secs_f64());
        }
        self.write_stores(page);
        self.write_backups(page);
        self.write_devices(page);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_engine_has_its_series() {
        let engine = SignerStatus {
            name: "/run/\"e\".sock".to_owned(),
            up: true,
            state: "connected".to_owned(),
            answers: 7,
            silences: 2,
            timed_answers: 4,
            answer_time: Duration::from_millis(6),
            ..SignerStatus::default()
        };
        let mut page = Page::default();
        EngineStatus { signers: vec![engine], ..EngineStatus::default() }.write(&mut page);
        let text = page.into_text();
        for (name, value) in [
            ("up", "1"),
            ("answers_total", "7"),
            ("silences_total", "2"),
            ("timed_answers_total", "4"),
            ("answer_seconds_total", "0.006"),
        ] {
            let line =
                format!("hsm_proxy_engine_{name}{{engine=\"/run/\\\"e\\\".sock\"}} {value}\n");
            assert!(text.contains(&line), "{line}{text}");
        }
    }
}
