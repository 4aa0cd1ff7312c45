//! Runs a test of this binary under strace, and parses its file operations.

use core::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

/// The environment variable that names the recorded process's directory.
pub(super) const DIRECTORY: &str = "KEYCORE_CRASH_DIRECTORY";

/// The file that acknowledgements are written to. It is not part of the simulated disk.
pub(super) const ACKNOWLEDGEMENTS: &str = "acknowledgements";

/// System calls that change, rename or sync a file. Those in `UNSUPPORTED_CALLS` are not simulated,
/// so the history must not use them on its files.
const TRACED_CALLS: &str = "openat,write,pwrite64,ftruncate,fsync,fdatasync,unlink,rename,mkdir";
const UNSUPPORTED_CALLS: &str = "open,creat,writev,pwritev,pwritev2,truncate,fallocate,\
                                 sync_file_range,copy_file_range,unlinkat,renameat,renameat2,\
                                 mkdirat,rmdir,link,linkat,symlink";

/// A traced operation. Paths are relative to the history's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    Created(PathBuf),
    CreatedDirectory(PathBuf),
    Written {
        path: PathBuf,
        offset: Option<u64>,
        bytes: Vec<u8>,
    },
    Resized {
        path: PathBuf,
        length: u64,
    },
    Synced(PathBuf),
    Unlinked(PathBuf),
    Renamed {
        from: PathBuf,
        to: PathBuf,
    },
    /// A client got a reply.
    Acknowledged(String),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Written { path, offset, bytes } => {
                write!(f, "{} bytes written to {} at {offset:?}", bytes.len(), path.display())
            }
            other => write!(f, "{other:?}"),
        }
    }
}

/// Returns the number of writes and of syncs.
pub(super) fn count_writes_and_syncs(events: &[Event]) -> (usize, usize) {
    let count =
        |predicate: fn(&Event) -> bool| events.iter().filter(|event| predicate(event)).count();
    (
        count(|event| matches!(event, Event::Written { .. })),
        count(|event| matches!(event, Event::Synced(_))),
    )
}

/// Returns a temporary directory in memory if possible, because thousands of stores are opened.
pub(super) fn tmpfs_directory() -> TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).unwrap()
    } else {
        tempfile::tempdir().unwrap()
    }
}

/// Runs `test` of this binary with [`DIRECTORY`] set, and returns its operations there.
pub(super) fn record(test: &str) -> Vec<Event> {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path().join("disk");
    let trace = scratch.path().join("trace");
    std::fs::create_dir(&directory).unwrap();
    let output = Command::new("strace")
        .args(["-f", "-qq", "-y", "-xx", "-s", "16777216", "-e", "signal=none", "-o"])
        .arg(&trace)
        .args(["-e", &format!("trace={TRACED_CALLS},{UNSUPPORTED_CALLS}")])
        .arg(std::env::current_exe().unwrap())
        .args([test, "--ignored", "--exact", "--nocapture"])
        .env(DIRECTORY, &directory)
        .stdin(Stdio::null())
        .output()
        .expect("strace is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let trace = std::fs::read_to_string(&trace).unwrap();
    trace.lines().filter_map(|line| event(line, &directory)).collect()
}

/// Parses a line of the trace. Returns `None` unless it affects a file in `directory`.
fn event(line: &str, directory: &Path) -> Option<Event> {
    let (_pid, call) = line.trim_start().split_once(' ')?;
    let (name, rest) = call.trim_start().split_once('(')?;
    let (arguments, result) = rest.rsplit_once(") = ").unwrap_or((rest, "?"));
    let path = |text: &str| unescape(text).strip_prefix(directory).ok().map(Path::to_owned);
    // `5<\x2f…>`: a descriptor with its path.
    let descriptor_path = |text: &str| path(text.split_once('<')?.1.split_once('>')?.0);
    let string_path = |text: &str| path(text.split('"').nth(1)?);
    if result.starts_with('-') || call.contains("resumed>") {
        return None;
    }
    let fields: Vec<_> = arguments.split(", ").collect();
    let number = |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok());
    let bytes = |index: usize| {
        unescape_bytes(fields.get(index).and_then(|field| field.split('"').nth(1)).unwrap())
    };
    match name {
        "openat" => {
            let path = string_path(fields.get(1)?)?;
            let flags = fields.get(2)?;
            if flags.contains("O_TRUNC") {
                return Some(Event::Resized { path, length: 0 });
            }
            flags.contains("O_CREAT").then_some(Event::Created(path))
        }
        "write" => {
            let path = descriptor_path(fields.first()?)?;
            if path == Path::new(ACKNOWLEDGEMENTS) {
                return Some(Event::Acknowledged(String::from_utf8(bytes(1)).unwrap()));
            }
            Some(Event::Written { path, offset: None, bytes: bytes(1) })
        }
        "pwrite64" => {
            let path = descriptor_path(fields.first()?)?;
            let bytes = bytes(1);
            assert_eq!(result, bytes.len().to_string(), "a short write");
            Some(Event::Written { path, offset: Some(number(3)?), bytes })
        }
        "ftruncate" => {
            Some(Event::Resized { path: descriptor_path(fields.first()?)?, length: number(1)? })
        }
        "fsync" | "fdatasync" => Some(Event::Synced(descriptor_path(fields.first()?)?)),
        "unlink" => Some(Event::Unlinked(string_path(fields.first()?)?)),
        "mkdir" => Some(Event::CreatedDirectory(string_path(fields.first()?)?)),
        "rename" => Some(Event::Renamed {
            from: string_path(fields.first()?)?,
            to: string_path(fields.get(1)?)?,
        }),
        unknown => {
            let traced_path = descriptor_path(fields.first()?).or_else(|| string_path(arguments));
            assert!(traced_path.is_none(), "{unknown} on {traced_path:?} is not simulated");
            None
        }
    }
}

fn unescape(text: &str) -> PathBuf {
    String::from_utf8(unescape_bytes(text)).unwrap().into()
}

/// Decodes text such as `\x2f\x77`. This is how `strace -xx` prints every byte.
fn unescape_bytes(text: &str) -> Vec<u8> {
    text.split("\\x").skip(1).map(|digits| u8::from_str_radix(&digits[..2], 16).unwrap()).collect()
}
