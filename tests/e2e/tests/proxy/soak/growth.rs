//! Decides whether the memory, descriptors or threads of a process keep growing.

use std::collections::BTreeMap;
use std::{fmt, fs};

/// Each resource, and how much it may grow in addition to a tenth.
const RESOURCES: [(&str, usize); 3] = [("KiB", 2048), ("descriptors", 4), ("threads", 2)];

/// With fewer samples, a process is still warming up. They take about a quarter of an hour.
const MIN_SAMPLES: usize = 72;

/// The samples of each resource, by process.
#[derive(Default)]
pub(super) struct Usage(BTreeMap<&'static str, [Vec<usize>; 3]>);

impl Usage {
    pub(super) fn sample(&mut self, name: &'static str, pid: i32) {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let field = |name| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
            line.trim_end_matches("kB").trim().parse().unwrap()
        };
        // Only root can list a server's descriptors. The table's size doubles as they grow.
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
            .map_or_else(|_| field("FDSize:"), Iterator::count);
        let values = [field("RssAnon:"), descriptors, field("Threads:")];
        let series = self.0.entry(name).or_default();
        series.iter_mut().zip(values).for_each(|(samples, value)| samples.push(value));
    }

    pub(super) fn check(&self) {
        for (name, series) in &self.0 {
            for (samples, (unit, slack)) in series.iter().zip(RESOURCES) {
                if samples.len() < MIN_SAMPLES {
                    return println!("growth was not judged: that needs about 15 minutes");
                }
                assert!(!keeps_growing(samples, slack), "{name} keeps growing, in {unit}");
            }
        }
        println!("nothing keeps growing");
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("usage in each quarter of the run:")?;
        for (name, series) in &self.0 {
            write!(f, "\n  {name:15}")?;
            for (samples, (unit, _)) in series.iter().zip(RESOURCES) {
                write!(f, " {:?} {unit}", quarters(samples))?;
            }
        }
        Ok(())
    }
}

/// The first quarter is the warm-up, and a single step is not continued growth.
fn keeps_growing(samples: &[usize], slack: usize) -> bool {
    let [_, second, third, fourth] = quarters(samples);
    let step = (second / 10 + slack) / 2;
    third > second + step && fourth > third + step
}

/// Returns the lower quartile of each quarter. A leak raises it, and temporary buffers don't.
fn quarters(samples: &[usize]) -> [usize; 4] {
    [0, 1, 2, 3].map(|index| {
        let mut part = samples[samples.len() * index / 4..samples.len() * (index + 1) / 4].to_vec();
        part.sort_unstable();
        part[part.len() / 4]
    })
}

#[test]
fn only_continued_growth_is_a_leak() {
    let grows = |value: fn(usize) -> usize| keeps_growing(&Vec::from_iter((0..200).map(value)), 4);
    assert!(grows(|time| 30 + time / 9), "one descriptor for each round of events");
    assert!(!grows(|time| 30 + time.min(60)), "a warm-up");
    assert!(!grows(|time| 30 + time % 2 * time), "peaks");
}
