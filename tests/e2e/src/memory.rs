//! Measures and searches the memory of processes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Resident memory of a process, in KiB (`VmRSS`).
///
/// # Panics
///
/// If there is no such process.
pub fn resident_kib(pid: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a running process");
    status
        .lines()
        .find_map(|line| {
            line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.trim().parse().ok()
        })
        .expect("VmRSS")
}

/// Counts how often `needle` occurs in the readable memory of a process, which is what a core dump
/// would contain.
///
/// # Errors
///
/// If the memory can't be read. That requires root, or the same user and a dumpable process.
pub fn occurrences(pid: i32, needle: &[u8]) -> io::Result<usize> {
    Ok(occurrences_of_each(pid, &[needle])?[0])
}

/// Like [`occurrences`], for several needles. Reading the memory takes most of the time, and is
/// done once.
///
/// # Errors
///
/// As [`occurrences`].
pub fn occurrences_of_each(pid: i32, needles: &[&[u8]]) -> io::Result<Vec<usize>> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let mut counts = vec![0; needles.len()];
    for line in maps.lines() {
        let mut fields = line.split_ascii_whitespace();
        let (Some(range), Some(permissions)) = (fields.next(), fields.next()) else { continue };
        if !permissions.starts_with('r') || line.ends_with("[vvar]") || line.ends_with("[vsyscall]")
        {
            continue;
        }
        let Some((start, end)) = range.split_once('-') else { continue };
        let (Ok(start), Ok(end)) = (u64::from_str_radix(start, 16), u64::from_str_radix(end, 16))
        else {
            continue;
        };
        count_in_range(&memory, start, end, needles, &mut counts);
    }
    Ok(counts)
}

fn count_in_range(memory: &File, start: u64, end: u64, needles: &[&[u8]], counts: &mut [usize]) {
    const CHUNK: usize = 1 << 20;
    let overlap = needles.iter().map(|needle| needle.len() - 1).max().unwrap_or_default();
    let mut buffer = vec![0; CHUNK + overlap];
    let finders: Vec<_> = needles.iter().map(memchr::memmem::Finder::new).collect();
    for address in (start..end).step_by(CHUNK) {
        let length = usize::try_from(end - address).unwrap_or(usize::MAX).min(buffer.len());
        // Pages without backing can't be read and contain nothing.
        let read = memory.read_at(&mut buffer[..length], address).unwrap_or(0);
        for (finder, count) in finders.iter().zip(&mut *counts) {
            *count += finder.find_iter(&buffer[..read]).filter(|&offset| offset < CHUNK).count();
        }
    }
}

/// Counts the occurrences of `needle` in `bytes`.
pub fn occurrences_in_bytes(bytes: &[u8], needle: &[u8]) -> usize {
    memchr::memmem::find_iter(bytes, needle).count()
}
