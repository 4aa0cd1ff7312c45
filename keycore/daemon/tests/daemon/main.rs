//! Tests of the real program: its start and end, failures of its processes, and hostile clients.

#![allow(clippy::unwrap_used, reason = "a test's fixture may panic like a test")]

mod batches;
mod command_line;
mod confinement;
mod containers;
mod devices;
mod disk_full;
mod faults;
mod fixture;
mod hostile_peers;
mod log_page;
mod new_program;
mod one_cpu;
mod peer;
mod remote;
mod same_user;
mod service;
mod shared_store;
mod supervision;
mod timed_signatures;
mod unable_to_sign;
mod vectors;
