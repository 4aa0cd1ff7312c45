//! Trait implementations and calls of generic functions, which `generate.py` does not write.
//!
//! Each implementation has only the items that the first release of its trait required.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use keycore_client::Error;
use keycore_link::{Machine, Seen, device};
use keycore_service::{log, manual, metrics};
use keycore_store::{
    ArchivedRecord, Carried, Change, Changes, Commit, CommitError, CommitId, GroupTag, Head,
    IndexTag, Inventory, Kind, Record, RecordId, Revision, StoreError,
};
use keycore_wire::{
    About, CreateObject, DeleteObject, DeviceName, DeviceStatus, Done, Effect, KeyAlgorithm, KeyId,
    KeyLabel, KeyTemplate, ListObjects, ObjectInfo, ObjectPage, Operation, Ping, PublicKeyReply,
    Repeat, ReplaceObject, Reply, Row, SignatureScheme, Words,
};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::sign::SigningKey;
use serde::{Deserialize, Serialize};

use crate::any;

#[derive(Clone, Serialize, Deserialize)]
struct Consumer;

/// An operation in the form of the first release.
impl Operation for Consumer {
    const OPCODE: u8 = 0xf0;
    const NAME: &'static str = "Consumer";
    const REPEAT: Repeat = Repeat::Safe;
    type Reply = Done;
}

#[derive(Serialize)]
struct WithRow;

/// An operation in the form of the second release.
impl Operation for WithRow {
    const ROW: &'static Row = Ping::ROW;
    type Reply = Done;
}

/// `generate.py` does not see this enum, which a macro declares. Released programs also reject
/// records and replies with any other bit.
#[test]
fn the_attributes_of_keys_are_fixed() {
    let _ = || {
        exhaustive!(keycore_wire::Attribute: Sign, Verify, Encrypt, Decrypt, Wrap, Unwrap,
        Derive, TlsServer, Pkcs1Decrypt, TlsClient, Sensitive, AlwaysSensitive, Extractable,
        NeverExtractable, Private, Token, Modifiable, Destroyable, Trusted, WrapWithTrusted, Local)
    };
    assert_eq!(u32::from(keycore_wire::Attributes::of(keycore_wire::Attribute::ALL)), 0x07ff_03ff);
}

#[test]
fn an_operation_defines_its_row_or_its_constants() {
    let row = Consumer::ROW;
    assert_eq!((row.opcode, row.name, row.repeat), (0xf0, "Consumer", Repeat::Safe));
    assert!(Consumer::SECRET && !row.quick && row.effect == Effect::Change);
    assert_eq!((WithRow::OPCODE, WithRow::NAME), (Ping::OPCODE, "Ping"));
    let mut body = Vec::new();
    keycore_wire::encode_request(&Consumer, &mut body).unwrap();
    assert_eq!(body, [0xf0]);
}

/// Implements a trait with methods that are never called.
macro_rules! implement {
    ($($name:path { $($method:ident $arguments:tt $(-> $result:ty)?;)* })*) => {
        $(impl $name for Consumer {
            $(fn $method $arguments $(-> $result)? { any() })*
        })*
    };
}

implement! {
    hsm_proxy::KeySource {
        signing_key(&self, _: &SubjectPublicKeyInfoDer<'_>)
            -> Result<Arc<dyn SigningKey>, hsm_proxy::KeyError>;
    }
    hsm_proxy::CertificateKeys {
        find(&self, _: &KeyLabel) -> Result<Option<PublicKeyReply>, Error>;
        make(&self, _: KeyAlgorithm, _: KeyTemplate) -> Result<PublicKeyReply, Error>;
        rotate(&self, _: KeyId, _: Duration) -> Result<PublicKeyReply, Error>;
        delete(&self, _: KeyId) -> Result<(), Error>;
        sign(&self, _: KeyId, _: SignatureScheme, _: &[u8]) -> Result<Vec<u8>, Error>;
        challenge_key(&self, _: &PublicKeyReply) -> Arc<dyn SigningKey>;
    }
    hsm_proxy::SharedObjects {
        revision(&self) -> Result<u64, Error>;
        look_up(&self, _: keycore_wire::GivenLabel)
            -> Pin<Box<dyn Future<Output = Result<ObjectPage, Error>>>>;
    }
    hsm_certs::RemoteSigner {
        sign(&self, _: KeyId, _: SignatureScheme, _: &[u8]) -> Result<Vec<u8>, Error>;
    }
    hsm_certs::ObjectStore {
        list(&self, _: &ListObjects) -> Result<ObjectPage, Error>;
        create(&self, _: &CreateObject) -> Result<ObjectInfo, Error>;
        replace(&self, _: &ReplaceObject) -> Result<ObjectInfo, Error>;
        delete(&self, _: DeleteObject) -> Result<(), Error>;
    }
    keycore_audit::Sink {
        write(&mut self, _: &[u8]) -> io::Result<()>;
        sync(&mut self) -> io::Result<()>;
    }
    Read {
        read(&mut self, _: &mut [u8]) -> io::Result<usize>;
    }
    Write {
        write(&mut self, _: &[u8]) -> io::Result<usize>;
        flush(&mut self) -> io::Result<()>;
    }
    Seek {
        seek(&mut self, _: SeekFrom) -> io::Result<u64>;
    }
    keycore_engine::BackupFile {
        sync(&mut self) -> io::Result<()>;
        publish(self: Box<Self>, _: &str) -> io::Result<()>;
    }
    keycore_engine::BackupPlace {
        create(&self) -> io::Result<Box<dyn keycore_engine::BackupFile>>;
        names(&self) -> io::Result<Vec<String>>;
        open(&self, _: &str) -> io::Result<(Box<dyn Read>, u64)>;
        remove(&self, _: &str) -> io::Result<()>;
    }
    keycore_engine::Devices {
        call(&self, _: &DeviceName, _: device::Request) -> Result<device::Answer, device::Failure>;
        report_wrong_signature(&self, _: &DeviceName, _: &device::KeyReference, _: bool);
        statuses(&self) -> Vec<DeviceStatus>;
    }
    keycore_store::Archive {
        begin_export(&mut self) -> Result<Inventory, StoreError>;
        export(&mut self, _: Option<(Kind, RecordId)>, _: usize)
            -> Result<Vec<ArchivedRecord>, StoreError>;
        end_export(&mut self);
        begin_import(&mut self) -> Result<Revision, CommitError>;
        import(&mut self, _: &[ArchivedRecord]) -> Result<(), CommitError>;
        commit_import(&mut self, _: Revision) -> Result<(), CommitError>;
        abort_import(&mut self);
    }
    keycore_store::Link {
        commit(&self, _: &Commit) -> Carried;
        refresh(&self) -> bool;
        contact(&self) -> Option<Duration>;
        forget(&self, _: u16) -> bool;
        machines(&self) -> Vec<Seen>;
        trouble(&self) -> Option<String>;
    }
    keycore_store::Store {
        revision(&mut self) -> Result<Revision, StoreError>;
        load(&mut self, _: Kind, _: RecordId) -> Result<Option<Record>, StoreError>;
        find(&mut self, _: Kind, _: &IndexTag) -> Result<Option<Record>, StoreError>;
        scan(&mut self, _: Kind, _: Option<&GroupTag>, _: Option<RecordId>, _: usize)
            -> Result<Vec<Record>, StoreError>;
        count(&mut self, _: Kind, _: Option<&GroupTag>) -> Result<u64, StoreError>;
        walk(&mut self, _: Option<(Kind, RecordId)>, _: usize)
            -> Result<Vec<(Kind, Record)>, StoreError>;
        total(&mut self) -> Result<u64, StoreError>;
        commit(&mut self, _: Revision, _: &[Change]) -> Result<Revision, CommitError>;
        erase(&mut self) -> Result<Revision, StoreError>;
        changes_since(&mut self, _: Revision) -> Result<(Revision, Changes), StoreError>;
    }
}

impl keycore_wire::Described for Consumer {
    type Reply = Done;

    fn about<'a>(&'a self, _: Option<&Done>) -> About<'a> {
        any()
    }
}

impl keycore_wire::Approved for Consumer {
    fn approval<'a>(&'a self, words: Words<'a>) -> Words<'a> {
        words.text("text").line("name", 1)
    }
}

impl From<Consumer> for Reply {
    fn from(_: Consumer) -> Self {
        any()
    }
}

impl keycore_wire::ReplyContent for Consumer {
    fn of(_: &Reply) -> Option<&Self> {
        any()
    }
}

impl hsm_kms_records::Record for Consumer {
    const KIND: &'static str = "consumer";

    fn name(&self) -> String {
        any()
    }
}

impl metrics::Buckets<1> for Consumer {
    const BOUNDS: &'static [u64; 1] = &[1];
}

mod store_link {
    use hsm_store_link::{Decided, Look, SharedStore, Unreachable};
    use tokio::sync::mpsc::Sender;

    use super::*;

    type Answer<T> = Result<T, Unreachable>;

    macro_rules! methods {
        ($($method:ident $arguments:tt -> $result:ty;)*) => {
            $(async fn $method $arguments -> Answer<$result> { any() })*
        };
    }

    impl SharedStore for Consumer {
        methods! {
            look(&self) -> Look;
            commits(&self, _: Revision, _: Revision) -> Vec<Commit>;
            commit(&self, _: &Commit) -> Decided;
            write_machine(&self, _: Option<&Machine>, _: &Machine) -> bool;
            remove_machine(&self, _: u16) -> ();
            records(&self, _: Sender<Vec<ArchivedRecord>>) -> Option<Commit>;
            begin_publication(&self, _: CommitId) -> Decided;
            publish(&self, _: CommitId, _: &[ArchivedRecord]) -> Decided;
            end_publication(&self, _: CommitId, _: &Commit) -> Decided;
            clear(&self, _: Head) -> Decided;
        }
    }
}

async fn consumer<T: Operation, D: serde::Deserializer<'static>>(operation: &T) {
    let client: &mut keycore_client::blocking::Client = any();
    let _: Result<T::Reply, Error> = client.call(operation);
    let _: Result<T::Reply, Error> = client.call_until(operation, any());
    let _: Result<T::Reply, Error> = client.call_in_contact(operation);
    let _: Result<T::Reply, Error> = client.call_without_backoff(operation);
    client.call_batch(&[], any(), |_: usize, _| {});
    client.call_together(&[], any(), |_: usize, _| {});
    let _ = keycore_client::blocking::SmallRequest::of(operation);
    let pool: &keycore_client::Pool = any();
    let _: Result<T::Reply, Error> = pool.call(operation, any()).await;
    let _: Result<(T::Reply, usize), Error> = pool.call_attributed(operation, any()).await;
    let _ = keycore_client::read_password(io::empty());
    let _ = keycore_client::Members::new(None, []);
    let _ = keycore_client::TlsFiles::default().or_from_variables(|_| None).or_from_env(|_| None);

    let _: Result<Reply, _> = keycore_wire::decode_reply::<T>(&[]).map(Into::into);
    let _: Option<usize> = keycore_wire::request_len(any::<&T>());
    let _: Result<(), ()> = keycore_wire::frame::append(any(), 1, |_| Ok(()));
    let _: About<'_> = any::<About<'_>>().saying("text").once_done(Some(&Done), |_| "text");
    let _ = any::<About<'_>>().with_details("text").with_reply_details(Some(&Done), |_| "text");
    let _ = keycore_wire::Refusal::device_unavailable(any::<&DeviceName>(), "text");
    let _: String = any::<Words<'_>>().print(|_| [0; 32]);
    let _: Option<Consumer> = keycore_link::decode(&[]);
    let _ = keycore_link::frame(&Consumer);

    let _ = any::<hsm_proxy::Proxy>().run(|| {});
    let _ = hsm_proxy::Handler::new(|_, _| any());
    let _ = handshake_fiber::Fiber::new(any(), async {});
    let _ = handshake_fiber::wait(async {});
    let _: &dyn std::alloc::GlobalAlloc =
        &handshake_fiber::WipingAllocator::new(std::alloc::System);
    let _: io::Result<u32> = tcp_send_queue::unacknowledged(any::<&std::net::TcpStream>());
    let _ = any::<hsm_loadtest::Drill>().run(|_| {});
    let _ = any::<hsm_loadtest::Drill>().run_with(any(), |_| {});
    let _ = any::<hsm_loadtest::DrillArgs>().run(any(), None, |_| {});
    let _ = hsm_certs::sort_chain(&[[0]], &[]);
    let _ = hsm_certs::in_order(&[[0]], &[]);
    let _ = hsm_certs::ServerNames::new([]);

    let _ = any::<keycore_audit::Log>().checkpoint(any(), 0, |_| None);
    let _ = any::<keycore_audit::ManagementWriter>().update(any(), 0, 0, any(), |_| None);
    let _: Result<_, keycore_secmem::SecmemError> = keycore_secmem::Key32::fill_with(|_| Ok(()));
    let _ = keycore_backup::BackupReader::peek(io::empty());
    let mut reader: keycore_backup::BackupReader = any();
    let _: Result<(), keycore_backup::BackupError> = reader.push(&[], |_| Ok(()));
    let _: Result<_, keycore_backup::BackupError> = reader.finish(|_| Ok(()));
    let mut writer = keycore_backup::BackupWriter::new(Consumer, any(), &[]).unwrap();
    let _ = writer.add(any());
    let _ = writer.finish();

    let _: io::Result<std::fs::File> = keycore_files::open("path");
    let _: io::Result<std::fs::File> = keycore_files::open_regular("path", any());
    let _: io::Result<Vec<u8>> = keycore_files::read("path", 0);
    let _: io::Result<_> = keycore_files::read_secret("path", 0);
    let _: io::Result<String> = keycore_files::read_to_string("path", 0);
    let _ = keycore_files::TomlError::new::<Consumer>("text", any());
    let _: Option<String> = keycore_files::correction("text", 0..1, "message", |_| Ok(()));
    let _: Result<(), keycore_files::LoadError<()>> = keycore_files::load_config(any(), |_| Ok(()));
    let _: Option<&str> = keycore_files::nearest("word", ["known"]);
    let _: Result<u8, D::Error> = keycore_files::whole_number::<0, 1, D, u8>(any());
    let _: String = keycore_files::shell_quote("word");

    log::print_error("text");
    let _: Result<String, D::Error> = log::deserialize_filter(any::<D>());
    let _: std::process::ExitCode = any::<manual::Manual>().run::<hsm_loadtest::Cli>();
    let _: Result<(), _> = any::<manual::Manual>().try_run::<hsm_loadtest::Cli>();
    let _: hsm_loadtest::Cli = manual::parse_with_version("1");
    let _: Result<hsm_loadtest::Cli, _> = manual::try_parse_with_version("1");
    let family: &mut metrics::Family<'_> = any();
    family.value(1);
    family.series(&[("name", "value")], 1);
    let histogram = metrics::Histogram::<Consumer, 1>::default();
    histogram.observe(Duration::ZERO);
    histogram.observe_micros(0_u64);
    histogram.merge(&histogram);
    histogram.write(&[("name", "value")], family);
    let _: bool = histogram.is_empty();

    type Stored = hsm_kms_records::Stored<Consumer>;
    let _: Option<Result<Stored, _>> = Stored::among(&[]).chain(Stored::from_objects(&[])).next();
    let _: ReplaceObject = any::<Stored>().replacement();
    fields!(Stored { object: keycore_wire::ObjectId, record: Consumer });

    let module: &hsm_pkcs11_core::Module = any();
    let _: Result<(Vec<u8>, Option<Vec<u8>>), _> =
        module.wrap_key_with(0, any(), None, 0, 0, || None);
    let _: Result<Option<[u8; 12]>, _> = module.begin_encryption(0, any(), 0, || None);
    let _: Result<(), _> = module.with_session_data(0, |_| ());
    let _: Result<(), _> = module.remember(0, |_| ());
}
