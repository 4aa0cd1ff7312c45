//! Single-key searches through the PKCS#11 library, in a store populated by `fill`.

use std::path::Path;
use std::time::{Duration, Instant};

use cryptoki::object::{Attribute, AttributeType, ObjectClass, ObjectHandle};
use cryptoki::session::Session;
use keycore_client::blocking::Client;
use keycore_wire::{DeleteKey, FindKey, KeySelector};
use serde_json::{Value, json};

use crate::{BenchResult, Engine, cluster, library};

const PRIVATE: Attribute = Attribute::Class(ObjectClass::PRIVATE_KEY);

/// Searches of each kind.
const SEARCHES: u64 = 25;

/// Longer than the lifetime of the library's cached key list, so that each search asks the engine
/// for changes.
const PAUSE: Duration = Duration::from_millis(120);

/// Reports the duration of the first listing and of each search in milliseconds. `keys` is the
/// number of numbered keys. The first of them is deleted.
pub(crate) fn measure(engine: &Engine, library: &Path, keys: u64) -> BenchResult<Value> {
    let sessions = library::log_in(library, cluster::PASSWORD, 1)?;
    let session = sessions.first().ok_or("no session")?;
    let numbers = (0..SEARCHES).map(|search| 1 + search * keys.saturating_sub(1) / SEARCHES);
    let labels: Vec<_> =
        numbers.map(|number| Attribute::Label(cluster::numbered_label(number).into())).collect();
    let (found, before_list) = find_each(session, &labels)?;
    let mut ids = Vec::new();
    for key in found {
        ids.extend(session.get_attributes(key, &[AttributeType::Id])?);
    }

    let started = Instant::now();
    let listed = session.find_objects(&[PRIVATE])?.len();
    let first_list = millis_since(started);

    let (_, by_label) = find_each(session, &labels)?;
    let (_, by_id) = find_each(session, &ids)?;
    delete_first(&mut cluster::client(engine)?)?;
    let (_, after_deletion) = find_each(session, &labels)?;
    Ok(json!({
        "keys": listed,
        "before_list_ms": before_list,
        "first_list_ms": first_list,
        "by_label_ms": by_label,
        "by_id_ms": by_id,
        "after_deletion_ms": after_deletion,
    }))
}

/// Finds the single private key for each attribute, and returns the keys and search times in
/// milliseconds.
fn find_each(session: &Session, names: &[Attribute]) -> BenchResult<(Vec<ObjectHandle>, Vec<f64>)> {
    let find = |name: &Attribute| {
        std::thread::sleep(PAUSE);
        let started = Instant::now();
        match session.find_objects(&[PRIVATE, name.clone()])?.as_slice() {
            [key] => Ok((*key, millis_since(started))),
            found => Err(format!("{} keys have {name:?}, not one", found.len()).into()),
        }
    };
    names.iter().map(find).collect()
}

fn delete_first(client: &mut Client) -> BenchResult<()> {
    let key =
        client.call(&FindKey { key: KeySelector::Label(cluster::numbered_label(0).parse()?) })?.id;
    client.call(&DeleteKey { key })?;
    Ok(())
}

fn millis_since(started: Instant) -> f64 {
    started.elapsed().as_secs_f64() * 1000.0
}
