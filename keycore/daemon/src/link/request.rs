//! What a person asks for by `hsm-engine store`, and what became of it.
//!
//! The command writes a file into the state directory, and a running engine does what it says: only
//! the engine has the way to the shared store. So the command needs neither a secret nor a network.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// What is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Want {
    /// Make this machine's store the shared one.
    Publish,
    /// Publish, and overwrite what the shared store has.
    Replace,
    /// Use the shared store without the machines that have not appeared in it.
    Accept,
    /// Take the shared store's records.
    Join,
    /// Have a store of one's own again: with the records if `last`, and else an empty one.
    Leave { last: bool },
    /// Give up what this machine alone has. Without `confirmed`, only list it.
    Follow { confirmed: bool },
}

/// A wish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wish {
    /// Tells it from others, so that nobody reads the outcome of an earlier one.
    pub(crate) number: u64,
    pub(crate) want: Want,
}

/// What an engine says about a wish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The wish's.
    pub(crate) number: u64,
    pub(crate) progress: Progress,
}

/// How far it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Progress {
    Working(String),
    Done(String),
    Failed(String),
}

/// The files of wishes.
#[derive(Debug, Clone)]
pub(crate) struct Wishes {
    wish: PathBuf,
    outcome: PathBuf,
}

impl Wishes {
    pub(crate) fn of(state_dir: &Path) -> Self {
        Self { wish: state_dir.join("wish"), outcome: state_dir.join("wish-outcome") }
    }

    /// The command has this lock for as long as it waits.
    pub(crate) fn lock_path(&self) -> PathBuf {
        self.wish.with_extension("lock")
    }

    /// The wish that is not fulfilled yet.
    pub(crate) fn wish(&self) -> Option<Wish> {
        read(&self.wish)
    }

    /// Makes a wish.
    pub(crate) fn make(&self, wish: &Wish) -> io::Result<()> {
        write(&self.wish, wish)
    }

    /// What an engine has said last.
    pub(crate) fn outcome(&self) -> Option<Outcome> {
        read(&self.outcome)
    }

    /// Tells the command how far its wish is. One that is done or failed is a wish no more.
    pub(crate) fn tell(&self, number: u64, progress: Progress) -> io::Result<()> {
        let is_over = !matches!(progress, Progress::Working(_));
        write(&self.outcome, &Outcome { number, progress })?;
        // The command may have seen the outcome already and removed its wish, and the next command
        // may have made one.
        if !is_over || self.wish().is_some_and(|wish| wish.number != number) {
            return Ok(());
        }
        match fs::remove_file(&self.wish) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes both files.
    pub(crate) fn clear(&self) {
        for path in [&self.wish, &self.outcome] {
            let _was_not_there = fs::remove_file(path);
        }
    }
}

/// Reads a file that [`write`] has written.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&keycore_files::read(path, keycore_files::MAX_STATE_FILE).ok()?).ok()
}

/// Writes a file as a whole: a reader finds the old content or the new.
pub(crate) fn write(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let unfinished = path.with_extension(format!("{}.new", std::process::id()));
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
    let written = file.write_all(&serde_json::to_vec(content)?);
    written.and_then(|()| fs::rename(&unfinished, path)).inspect_err(|_| {
        let _best_effort = fs::remove_file(&unfinished);
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_wish_that_is_gone_leaves_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        let wishes = Wishes::of(dir.path());
        wishes.tell(7, Progress::Done(String::new())).unwrap();
        let next = Wish { number: 8, want: Want::Join };
        wishes.make(&next).unwrap();
        wishes.tell(7, Progress::Done(String::new())).unwrap();
        assert_eq!(wishes.wish(), Some(next));
    }

    #[test]
    fn a_wish_stays_until_it_is_over() {
        let dir = tempfile::tempdir().unwrap();
        let wishes = Wishes::of(dir.path());
        assert_eq!((wishes.wish(), wishes.outcome()), (None, None));
        let wish = Wish { number: 7, want: Want::Leave { last: true } };
        wishes.make(&wish).unwrap();
        wishes.tell(7, Progress::Working("half of it".into())).unwrap();
        assert_eq!(wishes.wish(), Some(wish));
        let done = Progress::Done("all of it".into());
        wishes.tell(7, done.clone()).unwrap();
        assert_eq!(wishes.wish(), None);
        assert_eq!(wishes.outcome(), Some(Outcome { number: 7, progress: done }));
        wishes.clear();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
