//! Raises the limit of open file descriptors.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft `RLIMIT_NOFILE` to `desired`, or to the hard limit if that is lower. Child
/// processes inherit it. The usual soft limit of 1,024 only exists for programs that use
/// `select(2)`. Returns the resulting limit; `u64::MAX` means unlimited.
pub fn raise_open_files(desired: u64) -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.unwrap_or(u64::MAX);
    let raised = maximum.map_or(desired, |maximum| maximum.min(desired));
    let limit = Rlimit { current: Some(raised), maximum };
    if raised > current && setrlimit(Resource::Nofile, limit).is_ok() { raised } else { current }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_raised_up_to_the_hard_limit_and_never_lowered() {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let low = current.map_or(64, |current| current.min(64));
        setrlimit(Resource::Nofile, Rlimit { current: Some(low), maximum }).unwrap();
        assert_eq!(raise_open_files(low - 1), low);
        assert_eq!(raise_open_files(low + 1), maximum.map_or(low + 1, |hard| hard.min(low + 1)));
        assert_eq!(raise_open_files(u64::MAX), maximum.unwrap_or(u64::MAX));
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
    }
}
