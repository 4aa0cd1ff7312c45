//! The etcd member and the link of a machine whose addresses, certificates and engines come from
//! `deploy/aws/machine.sh`. That script ships with this program, so the options are hidden.
//!
//! Unlike `--join`, this needs no admin and no command on another machine. The template gives each
//! address to one machine at a time, so a member at this address that has no data here is lost.

use std::path::PathBuf;

use clap::Args;

use crate::account::Account;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::steps::answers::address::Address;
use crate::setup::steps::engines::settings::Settings;
use crate::setup::steps::key_cluster::admission::Admission;
use crate::setup::steps::key_cluster::credentials::Credentials;
use crate::setup::steps::key_cluster::etcd::{self, Etcd, Version};
use crate::setup::steps::key_cluster::members::Members;
use crate::setup::steps::key_cluster::require_systemd;
use crate::setup::steps::key_cluster::store::{self, Standing, StoreLink};

#[derive(Args)]
#[group(requires_all = ["member", "member_peers", "member_certificates"])]
pub(crate) struct ProvisionedMember {
    /// This machine's address
    #[arg(id = "member", long = "member", hide = true, required = false, group = "layout")]
    address: Address,

    /// The addresses of the other machines
    #[arg(id = "member_peers", long = "member-peers", hide = true, value_delimiter = ',')]
    peers: Vec<Address>,

    /// Directory with ca.crt, member.crt and member.key
    #[arg(id = "member_certificates", long = "member-certificates", hide = true, required = false)]
    certificates: PathBuf,

    /// Start a new etcd cluster, in which the caller then publishes a store
    #[arg(id = "first_member", long = "first-member", hide = true)]
    is_first: bool,
}

pub(crate) fn run(member: &ProvisionedMember, context: &Context) -> Result<Output, CliError> {
    let ProvisionedMember { address, peers, certificates, is_first } = member;
    require_systemd()?;
    let version = etcd::check_machine(address)?;
    let link = StoreLink::prepare(&Account::ensure("hsm-engine", None, context)?, context)?;
    let account = Account::ensure(etcd::NAME, None, context)?;
    let credentials = Credentials::read(certificates, &account)?;
    let etcd = Etcd::install(&credentials, context)?.with_endpoint(address.clone());
    if *is_first {
        etcd.found(address)?;
    } else {
        ensure_vote(&etcd, member, version, context)?;
    }
    // The addresses never change, so the link can fail over to the other members.
    let endpoints: Vec<_> = std::iter::once(address).chain(peers).collect();
    link.start(&credentials, &endpoints)?;
    if !is_first && store::standing(&Settings::read()?)? != Standing::Shared {
        context.note(link.share("join")?);
    }
    Ok(context.finish_with(format!("{address} is an etcd member"), None))
}

/// Never starts a new cluster: the other machines may only be unreachable.
fn ensure_vote(
    etcd: &Etcd<'_>,
    member: &ProvisionedMember,
    version: Version,
    context: &Context,
) -> Result<(), CliError> {
    let ProvisionedMember { address, peers, .. } = member;
    let has_vote = |members: &Members| members.voters().contains(&address);
    // An update must not depend on the other machines.
    if etcd::has_data() && has_vote(&etcd.start()?) {
        return Ok(());
    }
    let (admission, members) = Admission::contact(address, peers, etcd.probe.clone(), context)?;
    // A member that has just started may not have applied its promotion yet.
    if etcd::has_data() && has_vote(&members) {
        return Ok(());
    }
    admission.check(&members, version)?;
    admission.complete(etcd)
}
