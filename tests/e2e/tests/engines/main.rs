//! Engines on one machine, administered with `hsm`.

#![allow(clippy::unwrap_used, reason = "a test")]

mod approvers;
mod backup;
mod ca_life;
mod certificate_fields;
mod command_line;
mod command_line_files;
mod earlier_release;
mod input_files;
mod key_arguments;
mod key_states;
mod key_versions;
mod kill;
mod manual_pages;
mod ml_kem;
mod object_labels;
mod private_ca;
mod proposals;
mod released_data;
mod remote;
mod replicas;
mod site_ca;
mod trust_anchor;
mod unseal;
