//! `hsm setup --add-proxy`: admits a web machine, and writes its join file.

use std::path::Path;

use hsm_certs::{Certificate, ClientKey, ClientKeyType, DnsName};
use keycore_wire::{ClientName, ClientPage, ListMachines, UserName};

use crate::error::CliError;
use crate::file;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::SAVED_KEY_ANSWERS;
use crate::setup::steps::answers::key_machine::KeyAnswers;
use crate::setup::steps::certificates::pem::read_chain;
use crate::setup::steps::client_list::{
    admitted_names, fingerprint, proxy_user, summary, with_previous_anchor,
};
use crate::setup::steps::key_machine::clients::{Clients, client_name, not_changed};
use crate::setup::steps::key_machine::{anchor, on_key_machine};
use crate::setup::steps::remote::join_file::JoinFile;

pub(crate) fn run(name: &DnsName, out: &Path, context: &Context) -> Result<Output, CliError> {
    on_key_machine(context, |settings, anchor| add(&Clients::open(settings, anchor)?, name, out))
}

/// Admits a machine, and writes its join file to `out`.
fn add(clients: &Clients<'_>, name: &DnsName, out: &Path) -> Result<Output, CliError> {
    let context = clients.anchor.context;
    let list = clients.ensure_recorded()?;
    clients.anchor.check_is_trusted()?;
    let user = proxy_user(&list)?;
    let client = client_name(name)?;
    let is_printed = file::is_standard_output(out);
    // A machine with a certificate of the previous anchor needs a second one.
    let is_taken = admitted_names(&list).contains(&client.as_str())
        && !with_previous_anchor(&list).contains(&client.as_str());
    // The file comes first, so that an interruption leaves no admitted machine without one.
    let certificate = if !is_printed && files::exists(out) {
        let certificate = read_own_file(clients, out, &client, is_taken, &list)?;
        context.kept(out.display());
        certificate
    } else if is_taken {
        return Err(CliError::setup(
            CliError::REFUSED,
            format!("{name} is already admitted"),
            format!(
                "give each machine its own name. To replace that machine, first run hsm setup \
                 --remove-proxy {name}, which stops its sites"
            ),
        ));
    } else {
        let file = new_join_file(clients, name, &user)?;
        if is_printed {
            let stdout = Path::new("/dev/stdout");
            file::write(stdout, file.to_text().as_bytes(), files::PRIVATE, false)?;
        } else {
            let out = std::path::absolute(out).map_err(files::unwritable(out))?;
            files::ensure(&out, files::PRIVATE, context, || Ok(file.to_text()))?;
        }
        file.certificate
    };
    clients
        .admit(&client, &certificate, &user, &list)
        .map_err(|error| not_changed(&format!("{name} is NOT admitted yet"), &error))?;
    for machine in clients.lagging()? {
        context.warn(format_args!("{name} is admitted later by {machine}"));
    }
    if is_printed {
        return Ok(Output::empty().note(format!(
            "{name} is admitted. Save the output there in a file of mode 0600, run hsm setup \
             --join with it, and delete it\n{}",
            summary(&clients.list()?)
        )));
    }
    clients.finish(&format!(
        "{name} is admitted. Copy {} to it, run hsm setup --join with that file there, and \
         delete both copies",
        out.display()
    ))
}

/// Returns the certificate of a join file that an interrupted run has written. Any other file
/// may be that of another or a removed machine.
fn read_own_file(
    clients: &Clients<'_>,
    path: &Path,
    name: &ClientName,
    is_name_taken: bool,
    list: &ClientPage,
) -> Result<Certificate, CliError> {
    let foreign = || CliError::KeyExists { path: path.to_owned() };
    let certificate = JoinFile::read(path).map_err(|_| foreign())?.certificate;
    let hash = fingerprint(&certificate);
    if certificate.verify_issuer(&read_chain(anchor::FILE.as_ref())?).is_err() {
        return Err(foreign());
    }
    let is_own = match list.clients.iter().find(|client| client.certificate == hash) {
        Some(recorded) => recorded.name == *name && !recorded.is_removed,
        None => {
            !is_name_taken
                && certificate.summary()?.subject == format!("CN={name}")
                && !clients.anchor.has_revoked(&certificate)?
        }
    };
    if is_own { Ok(certificate) } else { Err(foreign()) }
}

fn new_join_file(
    clients: &Clients<'_>,
    name: &DnsName,
    user: &UserName,
) -> Result<JoinFile, CliError> {
    let mut engines = KeyAnswers::read(SAVED_KEY_ANSWERS.as_ref())?.engines(clients.settings);
    let cluster = clients.anchor.as_user(|engine| engine.call(&ListMachines))?;
    for machine in cluster.machines.into_iter().filter(|it| it.machine != cluster.own) {
        engines.extend(machine.addresses);
    }
    let common_name = name.as_str().parse().map_err(hsm_certs::Error::from)?;
    let key = ClientKey::generate(ClientKeyType::MlDsa87)?;
    Ok(JoinFile {
        engines,
        user: user.clone(),
        password: None,
        trust_anchor: read_chain(anchor::FILE.as_ref())?,
        certificate: clients.anchor.certify_client(&key, &common_name)?,
        key: key.pem()?,
    })
}
