//! A TLS handshake load generator with failover drills.
//!
//! * [`Target`]: the server's address, the trusted CAs and the TLS settings
//! * [`Load`]: the [`Extent`], rate and concurrency of a run, which produces a [`Tally`]
//! * [`Report`]: the tally as text and as JSON
//! * [`Drill`]: kills or freezes an engine under load and checks the result
//! * [`Cli`]: the program's command line

mod cli;
mod drill;
mod failure;
mod handshake;
mod load;
mod progress;
mod report;
mod schedule;
mod tally;
mod target;
#[cfg(test)]
mod test_server;
mod time;
mod trust;
mod wait_for_end;

pub use cli::{Cli, run};
pub use drill::{
    Disturbance, Drill, DrillError, DrillReport, EngineProcess, Moment, Replica, ReplicaError,
    RoundReport,
};
pub use failure::Failure;
pub use load::{Load, LoadError, Running};
pub use report::{Latency, Report, Second};
pub use schedule::Extent;
pub use tally::Tally;
pub use target::names::{InvalidNumbers, Numbers};
pub use target::{KeyExchange, Target, TargetError, TargetOptions, TlsVersion};
pub use time::{InvalidDuration, human, parse_duration};
