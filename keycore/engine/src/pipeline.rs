//! Handles each request in the same steps: session → self-tests → authorize → quorum → execute →
//! audit.

mod crypto;
mod derived;
mod exchange;
mod extended;
mod logins;
mod public_objects;
mod record;
mod signing;

use std::cell::RefCell;

use keycore_wire::{
    Action, BackupEndBy, BackupRestore, Blame, DeviceList, Done, Effect, KeyOptions,
    MAX_AUDIT_CONTEXT, Recorded, Refusal, RefusalCode, Repeat, Reply, Request, TlsSignTimed,
    UserName, ZeroizeKeys,
};

use crate::approval::ApprovalQuery;
use crate::backup;
use crate::cluster::{
    clients, health, identity, key_rotation, lifecycle, machines, old_keys, unseal, zeroization,
};
use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::devices::{adoption, bindings, inventory, pruning, routing};
use crate::keys::{
    self, changes, details, expiry, given_names, named_list, rotation, session_keys, session_ties,
    sharing, states, unwrap_family, versions,
};
use crate::objects;
use crate::options::Now;
use crate::pipeline::record::AuditData;
pub(crate) use crate::pipeline::record::throttled_detail;
use crate::policy::{self, Permission, Requester};
use crate::quorum;
use crate::self_test;
use crate::session::job::{BatchRequest, Cost, DeviceReply, DeviceRoute, Finished, Job, LoopLoad};
use crate::session::refusal_throttle::ConnectionThrottle;
use crate::session::{Caller, Session, SessionChange};
use crate::state::{Engine, checkpoints};
use crate::store::transaction;
use crate::users::{self, registered_keys, second_factor, sessions};

/// The thread on which a request is executed.
pub(crate) enum Executor<'a> {
    /// The event loop, which defers slow requests. Carries the connection's refusal throttle.
    EventLoop(&'a mut ConnectionThrottle, LoopLoad),
    /// A worker thread.
    Worker,
    /// A thread that may block on a device, to manage its keys.
    Device,
}

/// The result of serving a request.
#[allow(clippy::large_enum_variant, reason = "a box would cost every signature an allocation")]
pub(crate) enum PipelineOutcome {
    /// The request is answered, and its audit record is written.
    Finished(Finished),
    /// Nothing was done yet. A worker has to serve the request again.
    Deferred(Cost),
    /// The request has to be served again, and a batch may compute its signature before.
    DeferredToBatch(Box<BatchRequest>),
    /// The request has to be served again: with this device's signature, or on its management
    /// thread.
    DeferredToDevice(DeviceRoute),
}

/// Serves one request. `job` is set if it was deferred before.
pub(crate) fn serve(
    engine: &Engine,
    request: &Request<'_>,
    caller: &Caller,
    job: Option<&Job>,
    now: Now,
    executor: Executor<'_>,
) -> PipelineOutcome {
    match request {
        // Asking for timings does not affect permissions, approvals or the audit log.
        Request::TlsSignTimed(TlsSignTimed(sign)) => {
            let sign = Request::TlsSign(*sign);
            let mut served = serve_untimed(engine, &sign, caller, job, now, executor);
            served.add_timing_fields();
            served
        }
        _ => serve_untimed(engine, request, caller, job, now, executor),
    }
}

/// Runs the pipeline's stages in order. This is the only way to execute an operation.
fn serve_untimed(
    engine: &Engine,
    request: &Request<'_>,
    caller: &Caller,
    job: Option<&Job>,
    now: Now,
    mut executor: Executor<'_>,
) -> PipelineOutcome {
    let mut audit = AuditData::default();
    let mut attempt =
        || authorize_and_execute(engine, request, caller, job, now, &executor, &mut audit);
    let mut result = attempt();
    if let (Err(denial), Executor::Worker | Executor::Device) = (&result, &executor)
        && may_be_due_to_lag(engine, request, denial)
    {
        result = engine.fetch_updates_after_miss(now).and_then(|()| attempt());
    }
    let result = match result {
        Ok(OperationOutcome::Deferred(cost)) => return PipelineOutcome::Deferred(cost),
        Ok(OperationOutcome::DeferredToBatch(request)) => {
            return PipelineOutcome::DeferredToBatch(request);
        }
        Ok(OperationOutcome::DeferredToDevice(route)) => {
            return PipelineOutcome::DeferredToDevice(route);
        }
        Ok(OperationOutcome::Replied(reply, change)) => Ok((reply, change)),
        Err(denial) => {
            engine.self_tests.latch(&denial);
            Err(denial)
        }
    };
    // Audit: if the record can't be written, the request is refused.
    let outcome = result.as_ref().map(|(reply, _)| reply);
    let audited = record::audit(engine, request, caller, now, &mut executor, &audit, outcome);
    // That refusal means "not executed", so it never replaces the outcome of a change. The record
    // waits in memory, and the engine refuses further work until the log is writable again.
    let audited = if audit.may_have_changed(request, outcome) { Ok(()) } else { audited };
    let (result, session) = match audited.and(result) {
        Ok((reply, change)) => (Ok(reply), change),
        Err(denial) => (
            Err(for_failover(engine, request, &audit, denial.refusal)),
            audit.idle_session.map_or(SessionChange::Keep, SessionChange::IdleExpired),
        ),
    };
    if let Ok(Reply::Signature(signature)) = &result {
        engine.recent_signatures.insert(&signature.bytes);
    }
    let may_have_committed =
        request.row().effect == Effect::Change && !matches!(executor, Executor::EventLoop(..));
    let revision = if may_have_committed && caller.seen.is_some() {
        engine.revision_after_change()
    } else {
        0
    };
    PipelineOutcome::Finished(Finished { result, session, revision })
}

/// Lets another machine make a user's change that can't be audited here. Clients repeat such a
/// request only after `ReadOnly`.
fn for_failover(
    engine: &Engine,
    request: &Request<'_>,
    audit: &AuditData,
    mut refusal: Refusal,
) -> Refusal {
    // No other engine has the upload that these requests continue.
    let is_upload = matches!(
        request,
        Request::BackupChunk(_) | Request::BackupEnd(_) | Request::BackupEndBy(_)
    );
    if refusal.code == RefusalCode::AuditUnavailable
        && request.row().repeat != Repeat::Safe
        && !is_upload
        && audit.user.is_some()
        && engine.is_shared()
    {
        refusal.code = RefusalCode::ReadOnly;
    }
    refusal
}

/// Whether the refusal may be due to replication lag: another machine may have just created or
/// enabled what is missing. This doesn't apply to changes, which fetch updates first.
fn may_be_due_to_lag(engine: &Engine, request: &Request<'_>, denial: &Denial) -> bool {
    engine.is_shared()
        && matches!(request.row().effect, Effect::Read | Effect::Use)
        && matches!(
            denial.refusal.code,
            RefusalCode::NotFound
                | RefusalCode::QuorumRequired
                | RefusalCode::KeyDisabled
                | RefusalCode::KeyPendingDeletion
        )
}

fn authorize_and_execute(
    engine: &Engine,
    request: &Request<'_>,
    caller: &Caller,
    job: Option<&Job>,
    now: Now,
    executor: &Executor<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    // Fetch updates from other machines first, so that all stages below see them.
    if matches!(executor, Executor::Worker | Executor::Device) {
        engine.check_contact(request, caller.peer, now)?;
    }
    engine.check_admitted(request, caller.peer)?;
    engine.check_not_zeroized(request)?;
    engine.check_not_left_behind(request)?;
    engine.check_not_sealed(request)?;
    engine.check_history(caller.seen)?;
    // Session: check against the user's current state, not the state at login.
    let actor = audit.identify_user(engine, request, caller, now);
    let action = request.action(audit.name.as_deref());
    let requester = match actor {
        Err(ended) if !policy::is_allowed_after_session_end(action) => return Err(ended),
        actor => Requester::new(action, actor.ok().flatten()),
    };
    // Self-tests: if one failed, the engine uses no cryptography, for any user.
    engine.self_tests.check(request)?;
    // Authorize.
    let authorized = policy::authorize(action, requester)?;
    if matches!(executor, Executor::EventLoop(..))
        && (authorized.service().is_some() || engine.is_too_stale_for(request, now))
    {
        return Ok(OperationOutcome::Deferred(action.rule().cost.unwrap_or(Cost::Change)));
    }
    if engine.is_behind(caller.seen) {
        return match executor {
            Executor::EventLoop(..) => {
                Ok(OperationOutcome::Deferred(action.rule().cost.unwrap_or(Cost::Lookup)))
            }
            Executor::Worker | Executor::Device => Err(engine.behind_client()),
        };
    }
    // Quorum.
    let query = ApprovalQuery {
        engine,
        request,
        caller,
        now,
        approved: RefCell::new(None),
        uploaded_list: RefCell::new(None),
        is_dry_run: false,
    };
    let permission = authorized.approve(&query)?;
    audit.note = permission.approved_by().unwrap_or_default();
    // Refuse an operation that could not be recorded afterwards.
    if request.row().recorded != Recorded::Never {
        engine.audit.check_ready()?;
    }
    if matches!(executor, Executor::Worker)
        && let Some(device) = routing::device_for(engine, &permission, request)
    {
        return Ok(OperationOutcome::DeferredToDevice(DeviceRoute { device, signature: None }));
    }
    // Record a change before making it, so that the log has it even if this process is killed.
    record::record_intent(engine, request, caller, now, executor, &permission, audit)?;
    let device_reply = job.and_then(|job| job.device_reply.as_deref());
    let batch = job.and_then(|job| job.batch.as_deref());
    let context = Context { engine, caller, device_reply, batch, now, executor, query: &query };
    let executed = execute(&context, &permission, action, request, audit);
    if let Some(approvers) = query.approved.take() {
        let separator = if audit.note.is_empty() { "" } else { "; " };
        audit.note = format!("{}{separator}{approvers}", audit.note);
    }
    executed
}

/// The environment in which an operation is executed.
struct Context<'a> {
    engine: &'a Engine,
    caller: &'a Caller,
    /// Set if the request was deferred for a device's signature, and the device has answered.
    device_reply: Option<&'a DeviceReply>,
    /// Set if the request was deferred for a batch.
    batch: Option<&'a BatchRequest>,
    now: Now,
    executor: &'a Executor<'a>,
    /// Used to look up a key's approvals, which is possible only once the key is found.
    query: &'a ApprovalQuery<'a>,
}

/// The result of executing a request.
#[allow(clippy::large_enum_variant, reason = "a box would cost every signature an allocation")]
enum OperationOutcome {
    Replied(Reply, SessionChange),
    Deferred(Cost),
    DeferredToBatch(Box<BatchRequest>),
    DeferredToDevice(DeviceRoute),
}

#[deny(clippy::wildcard_enum_match_arm, reason = "every operation needs its own arm")]
fn execute(
    context: &Context<'_>,
    permission: &Permission,
    action: Action,
    request: &Request<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let &Context { engine, caller, now, executor, query, .. } = context;
    let &Caller { peer, connection, .. } = caller;
    if request.row().effect == Effect::Login {
        // It is not throttled, or another client at the same address could delay it.
        if engine.is_certificate_login(request, peer) {
            return logins::log_in_by_certificate(context, permission, audit);
        }
        engine.login_throttle.admit(peer, now)?;
    }
    if let (Executor::EventLoop(..), Some(cost)) = (executor, action.rule().cost) {
        return Ok(OperationOutcome::Deferred(cost));
    }
    if request.context().is_some_and(|context| context.size() > MAX_AUDIT_CONTEXT) {
        return Err(Denial::malformed(format!("a context has at most {MAX_AUDIT_CONTEXT} bytes")));
    }
    match request {
        Request::Hello(hello) => audit.reply(hello, logins::hello(engine, hello)),
        Request::Ping(ping) => audit.reply(ping, Ok(())),
        Request::ClusterInfo(info) => {
            let followed = engine.follow_to_own_commit(now);
            audit.reply(info, followed.and_then(|()| lifecycle::status(engine, permission)))
        }
        Request::EngineHealth(probe) => {
            audit.reply(probe, Ok(health::list(engine, permission, now)))
        }
        Request::EngineReport(report) => {
            audit.reply(report, Ok(health::report(engine, permission)))
        }
        Request::FindSignature(find) => audit.reply(find, Ok(engine.recent_signatures.find(*find))),
        Request::SelfTest(test) => {
            let tests = &engine.self_tests;
            audit.reply(
                test,
                Ok(self_test::on_demand(tests, &engine.audit, permission, caller, now)),
            )
        }
        Request::ListOldKeys(list) => {
            audit.reply(list, old_keys::list(engine, permission, peer, now))
        }
        Request::StoreHealth(health) => {
            audit.reply(health, Ok(machines::store_health(engine, permission, now)))
        }
        Request::ListMachines(list) => {
            audit.reply(list, Ok(machines::list(engine, permission, now)))
        }
        Request::ForgetMachine(forget) => {
            audit.reply(forget, machines::forget(engine, permission, *forget))
        }
        Request::ListClients(list) => audit.reply(list, clients::list(engine, permission, *list)),
        Request::AdmitClient(admit) => {
            audit.reply(admit, clients::admit(engine, permission, admit, peer))
        }
        Request::RemoveClient(remove) => {
            audit.reply(remove, clients::remove(engine, permission, remove, peer))
        }
        Request::ConfirmClient(confirm) => {
            audit.reply(confirm, clients::confirm_certificate(engine, permission, peer))
        }
        Request::RequireAdmission(require) => {
            audit.reply(require, clients::require_admission(engine, permission, peer))
        }
        Request::ListAnchors(list) => {
            audit.reply(list, checkpoints::anchor_page(engine, permission, *list))
        }
        Request::GetMlDsaAuditKey(get) => {
            audit.reply(get, checkpoints::ml_dsa_public_key(engine, permission))
        }

        Request::InitializeCluster(initialize) => {
            audit.reply(initialize, lifecycle::initialize(engine, permission, now))
        }
        Request::InitializeBy(options) => {
            audit.reply(options, unseal::initialize_with_method(engine, permission, *options, now))
        }
        Request::ActivateCluster(activate) => {
            audit.reply(activate, lifecycle::activate(engine, permission, activate, now))
        }
        Request::UnsealCluster(part) => {
            audit.reply(part, unseal::unseal(engine, permission, part, peer, now))
        }
        Request::ChangeUnseal(change) => {
            audit.reply(change, unseal::change(engine, permission, change, now))
        }
        Request::PrepareCustodians(prepare) => {
            audit.reply(prepare, unseal::prepare(engine, permission, *prepare, now))
        }
        Request::ConfirmCustodians(shares) => {
            audit.reply(shares, unseal::confirm(engine, permission, shares, now))
        }
        Request::RotateClusterKey(rotate) => {
            audit.reply(rotate, key_rotation::rotate(engine, permission, now))
        }
        Request::ClusterCsr(csr) => {
            audit.reply(csr, identity::request(engine, permission, csr, None))
        }
        Request::ClusterCsrFor(csr) => {
            let algorithm = Some(csr.algorithm);
            audit.reply(csr, identity::request(engine, permission, &csr.request, algorithm))
        }
        Request::SetClusterCertificate(set) => {
            let previous = identity::Previous::Drop;
            audit.reply(set, identity::set_certificate(engine, permission, set, previous, now))
        }
        Request::AddClusterCertificate(add) => {
            let previous = identity::Previous::Keep;
            audit.reply(add, identity::set_certificate(engine, permission, &add.0, previous, now))
        }
        Request::ZeroizeCluster(zeroize) => {
            audit.reply(zeroize, zeroization::zeroize_cluster(engine, permission, *zeroize))
        }

        Request::Login(login) => logins::log_in(context, permission, login, audit),
        Request::PeerLogin(login) => logins::log_in_peer(context, permission, login, audit),
        Request::LoginChallenge(login) => {
            audit.reply(login, second_factor::challenge(engine, permission, login, peer, now))
        }
        Request::SignedLogin(login) => logins::log_in_signed(context, permission, login, audit),
        Request::Resume(resume) => logins::resume(context, resume, audit),
        Request::Logout(_) => logins::log_out(context, permission),
        Request::EndWithConnection(end) => {
            let tie = session_ties::tie(engine, permission, *end)?;
            Ok(OperationOutcome::Replied(Reply::Done(Done), SessionChange::Tie(tie)))
        }
        Request::ContinueSession(earlier) => {
            logins::continue_session(context, permission, earlier, audit)
        }
        Request::SessionList(list) => {
            audit.reply(list, sessions::list(engine, permission, list, now))
        }
        Request::SessionEnd(end) => logins::end_session(context, permission, *end, audit),

        Request::UserCreate(create) => {
            audit.reply(create, users::create(engine, permission, create, now))
        }
        Request::UserList(list) => audit.reply(list, users::list(engine, permission, *list)),
        Request::UserDelete(delete) => {
            audit.reply(delete, users::delete(engine, permission, delete))
        }
        Request::UserChangePassword(change) if action == Action::ChangeOthersPassword => {
            audit.reply(change, users::change_others_password(engine, permission, change))
        }
        Request::UserChangePassword(change) => {
            logins::change_own_password(context, permission, change)
        }
        Request::UserSetPeerUid(set) => {
            audit.reply(set, users::set_peer_uid(engine, permission, set))
        }
        Request::UserLogout(logout) => {
            audit.reply(logout, users::log_out(engine, permission, logout))
        }
        Request::UserRegisterKey(register) => logins::register_key(context, permission, register),
        Request::UserRemoveKey(remove) => {
            audit.reply(remove, registered_keys::remove(engine, permission, remove))
        }

        Request::QuorumPropose(propose) => {
            let name = audit.name.clone();
            let check =
                |operation: &Request<'_>| dry_run(context, permission, operation, name.as_deref());
            let token =
                quorum::propose(engine, query, permission, propose, name.as_deref(), &check);
            audit.reply(propose, token)
        }
        Request::QuorumApprove(approve) => {
            audit.reply(approve, quorum::approve(engine, permission, approve, now))
        }
        Request::QuorumDelete(delete) => {
            audit.reply(delete, quorum::delete(engine, permission, *delete))
        }
        Request::QuorumList(list) => audit.reply(list, quorum::list(engine, permission, now)),
        Request::QuorumListOwn(list) => {
            audit.reply(list, quorum::list_own(engine, permission, context.session()?, now))
        }
        Request::QuorumPolicy(policy) => audit.reply(policy, quorum::rules(engine, permission)),
        Request::QuorumSetValue(set) => {
            audit.reply(set, quorum::set_value(engine, permission, *set))
        }
        Request::QuorumSetPolicy(set) => {
            audit.reply(set, quorum::set_policy(engine, permission, *set))
        }

        Request::GenerateKey(generate) => {
            let generated =
                keys::generate(engine, permission, generate, &KeyOptions::default(), now);
            audit.note_device(engine, generated.as_ref().ok());
            audit.reply(generate, generated)
        }
        Request::ImportKey(import) => audit
            .reply(import, keys::import(engine, permission, import, &KeyOptions::default(), now)),
        Request::ListKeys(list) => audit.reply(list, keys::list(engine, permission, *list)),
        Request::FindKey(find) => {
            let found = keys::public(engine, permission, &find.key);
            audit.reply(find, found.map(|found| found.info))
        }
        Request::PublicKey(public) => {
            audit.reply(public, keys::public(engine, permission, &public.key))
        }
        Request::DeleteKey(delete) => {
            audit.reply_done(keys::delete(engine, permission, delete.key, query))
        }
        Request::SetAttribute(set) if action == Action::SetTrusted => {
            audit.reply(set, changes::set_trusted(engine, permission, set))
        }
        Request::SetAttribute(set) => {
            audit.reply(set, changes::set_attribute(engine, permission, set, query))
        }
        Request::ShareKey(share) => {
            audit.reply_done(sharing::share(engine, permission, share, query))
        }
        Request::UnshareKey(unshare) => {
            audit.reply_done(sharing::unshare(engine, permission, unshare, query))
        }
        Request::ListShares(list) => {
            audit.reply(list, sharing::list_shares(engine, permission, *list))
        }
        Request::ListSharedKeys(list) => {
            audit.reply(list, sharing::list_shared(engine, permission, *list))
        }
        Request::RotateKey(rotate) => {
            let successor = rotation::rotate(engine, permission, &rotate.into(), query);
            audit.note_device(engine, successor.as_ref().ok());
            audit.reply(rotate, successor)
        }
        Request::RotateAndKeep(rotate) => {
            let successor = rotation::rotate(engine, permission, &rotate.into(), query);
            audit.note_device(engine, successor.as_ref().ok());
            audit.reply(rotate, successor)
        }
        Request::RotateAndKeepUsable(rotate) => {
            let successor = rotation::rotate(engine, permission, &rotate.into(), query);
            audit.note_device(engine, successor.as_ref().ok());
            audit.reply(rotate, successor)
        }
        Request::AddKeyVersion(add) => {
            let successor = rotation::rotate(engine, permission, &add.into(), query);
            audit.note_device(engine, successor.as_ref().ok());
            audit.reply(add, successor)
        }
        Request::SetKeyState(set) => audit.reply(set, states::set(engine, permission, set, query)),
        Request::ListKeyVersions(list) => {
            audit.reply(list, versions::list(engine, permission, list))
        }
        Request::ListSessionKeys(list) => audit.reply(list, session_keys::list(engine, permission)),
        Request::ZeroizeKeys(zeroize) => zeroize_keys(context, permission, zeroize, audit),

        Request::BindDevice(bind) => audit.reply(bind, bindings::bind(engine, permission, bind)),
        Request::AdoptDeviceKey(adopt) => {
            audit.reply(adopt, adoption::adopt(engine, permission, adopt, now))
        }
        Request::ListDevices(list) => {
            audit.reply(list, Ok(DeviceList { devices: engine.devices.statuses() }))
        }
        Request::DestroyDeviceKeys(destroy) => {
            audit.reply(destroy, pruning::destroy_listed(engine, permission, destroy, now))
        }
        Request::InspectDevice(inspect) => {
            audit.reply(inspect, inventory::inspect(engine, permission, inspect))
        }
        Request::MoveDevice(request) => {
            audit.reply(request, inventory::move_device(engine, permission, request))
        }
        Request::IdentifyUnseal(query) => audit.reply(query, unseal::identify(engine, permission)),
        Request::ListDeviceKeys(list) => {
            audit.reply(list, inventory::list(engine, permission, *list, now))
        }
        Request::ListDeviceBindings(list) => {
            audit.reply(list, bindings::list(engine, permission, *list))
        }
        Request::CheckDeviceKey(check) => {
            audit.reply(check, inventory::check(engine, permission, *check))
        }

        Request::CreateObject(create) => {
            audit.reply(create, objects::create(engine, permission, create, now))
        }
        Request::ReplaceObject(replace) => {
            audit.reply(replace, objects::replace(engine, permission, replace))
        }
        Request::DeleteObject(delete) => {
            let deleted = objects::delete(engine, permission, *delete)?;
            audit.note = deleted.describe().print(sha256);
            audit.reply(delete, Ok(()))
        }
        Request::ListObjects(list) => audit.reply(list, objects::list(engine, permission, list)),
        Request::SetGivenNames(set) => {
            audit.reply_done(given_names::set(engine, permission, set, query))
        }
        Request::ListNamedKeys(list) => {
            audit.reply(list, named_list::list(engine, permission, list))
        }
        Request::KeepKey(keep) => audit.reply(keep, session_keys::keep(engine, permission, keep)),

        Request::TlsSign(sign) => signing::tls_sign(context, permission, sign, audit),
        Request::TlsSignTimed(_) => {
            Err(Denial::internal("TlsSignTimed was not converted to TlsSign"))
        }
        Request::Sign(sign) => signing::sign_message(context, permission, sign, audit),
        Request::SignAcme(sign) => signing::sign_acme(context, permission, sign, audit),
        Request::RenewCertificate(renew) => {
            signing::renew_certificate(context, permission, renew, audit)
        }
        Request::SignData(sign) => crypto::sign(context, permission, sign, audit),
        Request::VerifyData(verify) => crypto::verify(context, permission, verify, audit),
        Request::Encrypt(encrypt) => crypto::encrypt(context, permission, encrypt, audit),
        Request::Decrypt(decrypt) => crypto::decrypt(context, permission, decrypt, None, audit),
        Request::SignInContext(sign) => crypto::sign(context, permission, &sign.request, audit),
        Request::VerifyInContext(verify) => {
            crypto::verify(context, permission, &verify.request, audit)
        }
        Request::EncryptInContext(encrypt) => {
            crypto::encrypt(context, permission, &encrypt.request, audit)
        }
        Request::DecryptInContext(decrypt) => {
            crypto::decrypt(context, permission, &decrypt.request, None, audit)
        }
        Request::GenerateDataKey(generate) => {
            crypto::data_key(context, permission, generate, audit)
        }
        Request::ReEncrypt(re_encrypt) => {
            crypto::re_encrypt(context, permission, re_encrypt, None, audit)
        }
        Request::DecryptWithSubkey(with) => {
            crypto::decrypt(context, permission, &with.request, Some(with.info), audit)
        }
        Request::ReEncryptFromSubkey(from) => {
            crypto::re_encrypt(context, permission, &from.request, Some(from.info), audit)
        }
        Request::RecordEvent(event) => audit.reply(event, Ok(())),
        Request::RecordChange(change) => audit.reply(change, Ok(())),
        Request::Digest(digest) => crypto::digest(context, digest),
        Request::Random(random) => audit.reply(random, crypto::random(engine, *random)),
        Request::DeriveKey(derive) => audit.reply(
            derive,
            derived::derive(context, permission, &derive.into(), &KeyOptions::default()),
        ),
        Request::WrapKey(wrap) => {
            let wrapped = derived::wrap(
                context,
                permission,
                wrap.key,
                wrap.wrapping,
                wrap.mechanism.into(),
                audit,
            );
            audit.reply(wrap, wrapped)
        }
        Request::UnwrapKey(unwrap) => audit.reply(
            unwrap,
            derived::unwrap(context, permission, &unwrap.into(), &KeyOptions::default()),
        ),

        Request::SignExtended(sign) => extended::sign(context, permission, sign, audit),
        Request::VerifyExtended(verify) => extended::verify(context, permission, verify, audit),
        Request::UploadMessage(upload) => {
            audit.reply(upload, engine.messages.add(connection, permission.actor()?, upload, now))
        }
        Request::SignUploaded(sign) => extended::sign_uploaded(context, permission, sign, audit),
        Request::VerifyUploaded(verify) => {
            extended::verify_uploaded(context, permission, verify, audit)
        }
        Request::CreateKey(create) => {
            let created = derived::create(context, permission, create);
            audit.note_device(engine, created.as_ref().ok().map(|details| &details.key.info));
            audit.reply(create, created)
        }
        Request::ChangeKey(change) => {
            audit.reply(change, details::change(engine, permission, change, query))
        }
        Request::ListKeyDetails(list) => {
            let page = details::list(engine, permission.actor()?, permission.session_id(), &list.0);
            audit.reply(list, page)
        }
        Request::WrapKeyFor(wrap) => {
            let wrapped = exchange::wrap_for(context, permission, wrap, audit);
            audit.reply(wrap, wrapped)
        }
        Request::SetUnwrapFamily(set) => {
            audit.reply(set, unwrap_family::set(engine, permission, *set, query))
        }
        Request::ListUnwrapFamilies(list) => {
            audit.reply(list, unwrap_family::list(engine, permission, list))
        }
        Request::TrustPublicKey(trust) => {
            audit.reply(trust, exchange::trust(engine, permission, trust))
        }
        Request::AgreeSecret(agree) => exchange::agree(context, permission, &agree.into(), audit),
        Request::AgreeExtended(agree) => exchange::agree(context, permission, agree, audit),
        Request::Encapsulate(encapsulate) => {
            exchange::encapsulate(context, permission, encapsulate.recipient, audit)
        }
        Request::Decapsulate(decapsulate) => {
            exchange::agree(context, permission, &decapsulate.into(), audit)
        }
        Request::DecryptOaep(decrypt) => crypto::decrypt_oaep(context, permission, decrypt, audit),
        Request::ListPublicObjects(list) => {
            audit.reply(list, public_objects::list(engine, list, peer))
        }
        Request::ChangePublicReaders(change) => {
            audit.reply(change, public_objects::change_readers(engine, permission, change))
        }
        Request::BackupCreate(create) => {
            audit.reply(create, backup::create(engine, permission, now))
        }
        Request::BackupList(list) => {
            let after = list.after.as_deref();
            audit.reply(list, backup::list(engine, permission, after, list.limit))
        }
        Request::BackupVerify(verify) => {
            audit.reply(verify, backup::verify(engine, permission, connection, &verify.identity))
        }
        Request::BackupRestore(restore) => {
            let BackupRestore { identity, rehearse: is_dry_run } = restore;
            let result = backup::restore(engine, permission, connection, identity, *is_dry_run);
            audit.reply(restore, result)
        }
        Request::BackupChunk(chunk) => {
            audit.reply(chunk, backup::chunk(engine, permission, connection, chunk))
        }
        Request::BackupEnd(end) => {
            audit.reply(end, backup::end(engine, permission, connection, now))
        }
        Request::BackupEndBy(options) => {
            finish_restore_with_method(context, permission, *options, audit)
        }
    }
}

/// Deletes a user's keys, and adds their number to the audit record.
fn zeroize_keys(
    context: &Context<'_>,
    permission: &Permission,
    zeroize: &ZeroizeKeys,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let (zeroized, objects) = expiry::zeroize_user(context.engine, permission, zeroize)?;
    let and_objects = if objects > 0 { format!(" and {objects} objects") } else { String::new() };
    audit.note =
        format!("{} keys{and_objects} {}", zeroized.keys, audit.note).trim_end().to_owned();
    audit.reply(zeroize, Ok(zeroized))
}

/// Finishes a restore with the requested unseal method. The audit record names the backup, because
/// the reply does not.
fn finish_restore_with_method(
    context: &Context<'_>,
    permission: &Permission,
    request: BackupEndBy,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let &Context { engine, caller, now, .. } = context;
    let (content, created) =
        backup::end_with_method(engine, permission, caller.connection, request.method, now)?;
    audit.note = format!("{}; {}", content.summary(), request.method);
    audit.reply(&request, Ok(created))
}

/// Checks that an operation would succeed if it were approved, so that nobody is asked to approve
/// one that can't. Executes it without approvals: it must fail, and only because they are missing.
/// Engine failures are ignored, because they may be transient.
fn dry_run(
    context: &Context<'_>,
    permission: &Permission,
    operation: &Request<'_>,
    name: Option<&UserName>,
) -> Result<(), Denial> {
    let &Context { engine, caller, now, .. } = context;
    let action = operation.action(name);
    let requester = Requester::new(action, permission.principal());
    let query = ApprovalQuery {
        engine,
        request: operation,
        caller,
        now,
        approved: RefCell::new(None),
        uploaded_list: RefCell::new(None),
        is_dry_run: true,
    };
    let permission = policy::authorize(action, requester)?.approve(&query)?;
    let context = Context {
        engine,
        caller,
        device_reply: None,
        batch: None,
        now,
        executor: &Executor::Worker,
        query: &query,
    };
    let audit = &mut AuditData::default();
    match transaction::dry_run(|| execute(&context, &permission, action, operation, audit)) {
        Err(denial)
            if denial.refusal.code == RefusalCode::QuorumRequired
                || denial.refusal.code.blame() == Blame::Engine =>
        {
            Ok(())
        }
        Err(denial) => Err(denial),
        Ok(_) => Err(quorum::not_needed()),
    }
}

impl Context<'_> {
    fn session(&self) -> Result<&Session, Denial> {
        self.caller.session.as_ref().ok_or_else(Denial::not_logged_in)
    }
}
