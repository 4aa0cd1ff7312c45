//! Measures steal time: how long a virtual machine's cores had to wait for the host.

/// Above this share, the host's other guests distort throughput and dominate tail latency.
const CONTENDED_SHARE: f64 = 0.02;

/// The times of all cores since boot, in clock ticks.
#[derive(Clone, Copy)]
pub(super) struct CpuTimes {
    busy: u64,
    steal: u64,
}

impl CpuTimes {
    /// Returns `None` if the kernel does not report them.
    pub(super) fn now() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/stat").ok()?)
    }

    /// See `proc_stat(5)`.
    fn parse(stat: &str) -> Option<Self> {
        let columns = stat.lines().next()?.strip_prefix("cpu ")?.split_ascii_whitespace();
        let ticks: Vec<u64> = columns.map(|column| column.parse().ok()).collect::<Option<_>>()?;
        let [user, nice, system, _idle, _iowait, irq, softirq, steal] = *ticks.first_chunk()?;
        Some(Self { busy: user + nice + system + irq + softirq, steal })
    }

    /// Describes the steal time since `start`, as a share of the time that the cores had work.
    pub(super) fn describe_since(self, start: Self) -> String {
        let steal = self.steal.saturating_sub(start.steal);
        let runnable = self.busy.saturating_sub(start.busy) + steal;
        let share = steal as f64 / runnable.max(1) as f64;
        let warning = match share > CONTENDED_SHARE {
            true => "; the host is contended, so these results are unreliable",
            false => "",
        };
        format!("steal time: {:.1}%{warning}", share * 100.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_time_excludes_idle_time_and_earlier_steal() {
        let start = CpuTimes::parse("cpu  100 0 100 500 0 0 0 70 0 0\ncpu0 1 2 3\n").unwrap();
        let describe = |stat| CpuTimes::parse(stat).unwrap().describe_since(start);
        assert_eq!(describe("cpu  150 9 130 9000 40 4 6 71 0 0"), "steal time: 1.0%");
        assert!(describe("cpu  175 0 100 500 0 0 0 95").starts_with("steal time: 25.0%; the host"));
        assert_eq!(start.describe_since(start), "steal time: 0.0%");
        assert!(CpuTimes::parse("cpu  1 2 3 4").is_none());
    }
}
