//! Replaces a key machine's P-256 trust anchor while its web machines keep serving.
//!
//! One run of `hsm setup --engines-only` adds the new anchor beside the old one. Each web machine
//! then joins with a new file, and a later run drops the old anchor. The store has that progress.

use hsm_certs::{Certificate, to_pem};
use keycore_wire::{AddClusterCertificate, KeyAlgorithm, RefusalCode, SetClusterCertificate};

use super::client_list;
use super::key_machine::KeyMachine;
use super::key_machine::clients::Clients;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;

/// The label of the new anchor's key.
const LABEL: &str = "trust-anchor-2";

/// Exists once a complete run on this machine has announced the replacement. An upgrade requires
/// one run on each key machine, which must leave the rollback open however often it is interrupted.
const ANNOUNCED: &str = "/etc/hsm-engine/anchor-replacement";

/// The files for a change that needs approvals.
const NEXT_ANCHOR: &str = "/etc/hsm-engine/next-trust-anchor.pem";
const NEXT_CERTIFICATE: &str = "/etc/hsm-engine/next-certificate.pem";

/// Takes the next step, if there is one. A failure is only a warning, because the machine works.
pub(crate) fn advance(machine: &KeyMachine<'_>, clients: &Clients<'_>) {
    if let Err(error) = try_advance(machine, clients) {
        let advice = error.advice().map(|advice| format!("; {advice}")).unwrap_or_default();
        machine.anchor.context.warn(format_args!(
            "any P-256 trust anchor, which is no longer recommended, is NOT replaced yet: \
             {error}{advice}"
        ));
    }
}

fn try_advance(machine: &KeyMachine<'_>, clients: &Clients<'_>) -> Result<(), CliError> {
    let KeyMachine { cluster, anchor, answers } = machine;
    let list = clients.list()?;
    let current = Certificate::from_pem(&list.trust_anchor)?;
    // An operator's own CA is replaced by hand.
    let Some(algorithm) = anchor.algorithm(&current)? else { return Ok(()) };
    let is_old = algorithm == KeyAlgorithm::P256;
    if !is_old && list.previous_anchor.is_empty() {
        return Ok(());
    }
    if is_old && !files::exists(ANNOUNCED.as_ref()) {
        anchor.context.warn(
            "the P-256 trust anchor is no longer recommended. Once all machines are upgraded, and \
             you need no rollback, run this command again to replace it",
        );
        let text = "While this file exists, hsm setup --engines-only replaces a P-256 anchor.\n";
        return files::replace(ANNOUNCED.as_ref(), text.as_bytes(), files::PUBLIC);
    }
    let waiting = if is_old {
        client_list::admitted_names(&list)
    } else {
        client_list::with_previous_anchor(&list)
    };
    if is_old || waiting.is_empty() {
        clients.check_all_are_current()?;
        anchor.context.note("replacing the P-256 trust anchor, which rules out a rollback");
        let admin = answers.admin();
        cluster.as_password_user(&admin, admin.password()?, |session| {
            let new = if is_old { anchor.create(LABEL)? } else { current };
            let request = anchor.cluster_certificate(session, &new)?;
            let (outcome, option) = if waiting.is_empty() {
                (session.borrow_mut().call(&request), "")
            } else {
                let request = AddClusterCertificate(request.clone());
                (session.borrow_mut().call(&request), " --keep-previous")
            };
            match outcome.map_err(CliError::from) {
                Err(error) if error.is_refusal(RefusalCode::QuorumRequired) => {
                    save_for_approval(&request, option, anchor.context)
                }
                outcome => outcome.map(drop),
            }
        })?;
        anchor.check_is_trusted()?;
        anchor.context.created("the cluster's certificate");
    }
    if waiting.is_empty() {
        anchor.context.warn("the P-256 trust anchor is replaced: create a backup now");
    } else {
        anchor.context.warn(format_args!(
            "the engines still accept the P-256 trust anchor, for {}. Upgrade each, run hsm setup \
             --add-proxy with its name, and --join there. Then run this command again",
            waiting.join(", ")
        ));
    }
    Ok(())
}

/// Saves a request that needs approvals, and fails with the command that submits it.
fn save_for_approval(
    request: &SetClusterCertificate,
    option: &str,
    context: &Context,
) -> Result<(), CliError> {
    for (path, der) in [(NEXT_ANCHOR, &request.trust_anchor), (NEXT_CERTIFICATE, &request.chain[0])]
    {
        // Existing files stay, because approvals for them may be pending.
        files::ensure(path.as_ref(), files::PUBLIC, context, || Ok(to_pem("CERTIFICATE", der)))?;
    }
    Err(CliError::setup(
        CliError::REFUSED,
        "the change needs the approval of other admins",
        format!(
            "run hsm --user ADMIN cluster set-certificate{option} --signed-certificate \
             {NEXT_CERTIFICATE} --trust-anchor {NEXT_ANCHOR} as in docs/quorum.md, and then this \
             command again. After a restore, first delete both files, and repeat this command"
        ),
    ))
}
