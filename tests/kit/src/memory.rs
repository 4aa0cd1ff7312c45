//! Measures and searches the memory of processes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// Resident memory of a process, in KiB (`VmRSS`).
///
/// # Panics
///
/// If there is no such process.
pub fn resident_kib(pid: i32) -> u64 {
    status_kib(pid, "VmRSS:")
}

/// The most resident memory that a process has had, in KiB (`VmHWM`).
///
/// # Panics
///
/// If there is no such process.
pub fn peak_resident_kib(pid: i32) -> u64 {
    status_kib(pid, "VmHWM:")
}

fn status_kib(pid: i32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a running process");
    status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB")?.trim().parse().ok())
        .expect(name)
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
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let mut counts = vec![0; needles.len()];
    for (range, _) in mappings(pid, "r")? {
        count_in_range(&memory, range.start, range.end, needles, &mut counts);
    }
    Ok(counts)
}

/// Returns each writable mapping of a process: its line in `/proc/PID/maps`, and those of its pages
/// that are in use. This is small enough to be searched for many needles.
///
/// # Errors
///
/// As [`occurrences`].
pub fn writable(pid: i32) -> io::Result<Vec<(String, Vec<u8>)>> {
    /// The bits of an entry in `/proc/PID/pagemap` (`proc(5)`).
    const PRESENT_OR_SWAPPED: u64 = 0b11 << 62;
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let page_map = File::open(format!("/proc/{pid}/pagemap"))?;
    let page_len = rustix::param::page_size();
    let zeros = vec![0; page_len];
    let mut page = zeros.clone();
    let mut found = Vec::new();
    for (range, line) in mappings(pid, "rw")? {
        let addresses = range.clone().step_by(page_len);
        let mut entries = vec![0; 8 * addresses.size_hint().0];
        page_map.read_exact_at(&mut entries, 8 * (range.start / page_len as u64))?;
        let mut content = Vec::new();
        for (address, entry) in addresses.zip(entries.as_chunks().0) {
            // The process may have unmapped a page meanwhile.
            if u64::from_ne_bytes(*entry) & PRESENT_OR_SWAPPED != 0
                && memory.read_exact_at(&mut page, address).is_ok()
                && page != zeros
            {
                content.extend_from_slice(&page);
            }
        }
        found.push((line, content));
    }
    Ok(found)
}

/// Returns the addresses and the line of each mapping whose permissions start with `permissions`.
fn mappings(pid: i32, permissions: &str) -> io::Result<Vec<(Range<u64>, String)>> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let parse = |line: &str| {
        let (range, rest) = line.split_once(' ')?;
        let (start, end) = range.split_once('-')?;
        let range = u64::from_str_radix(start, 16).ok()?..u64::from_str_radix(end, 16).ok()?;
        let is_special = line.ends_with("[vvar]") || line.ends_with("[vsyscall]");
        (rest.starts_with(permissions) && !is_special).then(|| (range, line.to_owned()))
    };
    Ok(maps.lines().filter_map(parse).collect())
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
