//! Tests of the engine from outside: real request bytes go through begin, run and finish, and two
//! replicas share one store.

#![allow(clippy::unwrap_used, reason = "the whole crate is tests")]

mod acme;
mod admin_reset;
mod anchors;
mod api_attacks;
mod audit;
mod audit_retention;
mod backup;
mod claims;
mod clock;
mod cluster;
mod cluster_rotation;
mod crash;
mod custodians;
mod delegate;
mod devices;
mod fake_device;
mod full_disks;
mod harness;
mod hooked;
mod identity;
mod in_context;
mod key_details;
mod key_lifetimes;
mod key_quorum;
mod key_states;
mod key_versions;
mod keys;
mod limits;
mod logins;
mod machine_uids;
mod migration;
mod model;
mod named_keys;
mod objects;
mod operations;
mod other_machines;
mod past_cves;
mod permissions;
mod quorum;
mod replicas;
mod rotation_races;
mod session_ties;
mod sessions;
mod shared_store;
mod sharing;
mod signatures;
mod stolen_proxy;
mod tampering;
mod unseal;
mod unwrap_family;
mod users;
mod verify;
mod zeroization;
