//! `hsm setup`: configures the installed programs to serve a first site. See `docs/setup.md`.
//!
//! The steps are idempotent and record no progress. Each inspects the machine and creates what is
//! missing, so a run can complete an interrupted or partly manual setup.
//!
//! Each module imports only from those below it, in every folder, as `cargo xtask layers` checks:
//!
//! 1. [`options`] converts the command line into a command.
//! 2. [`commands`] has the commands. Start there: each file reads as the sequence of its steps.
//! 3. [`steps`] has the steps that they share.
//! 4. [`host`] has the files, accounts, units and ports of this machine.
//! 5. [`context`] has the timeout, and reports what was done.

mod commands;
mod context;
mod host;
mod options;
mod steps;

pub(crate) use commands::device::{AddDevice, CheckDevice, WrapUnseal};
pub(crate) use options::Setup;
