//! Searches for single keys by the PKCS#11 library, in a store that `fill` has filled.

use std::path::Path;
use std::time::{Duration, Instant};

use cryptoki::object::{Attribute, AttributeType, ObjectClass, ObjectHandle};
use cryptoki::session::Session;
use keycore_client::blocking::Client;
use keycore_wire::{DeleteKey, FindKey, KeySelector};
use serde_json::{Value, json};

use crate::{Engine, Outcome, cluster, library};

const PRIVATE: Attribute = Attribute::Class(ObjectClass::PRIVATE_KEY);

/// Searches of each kind.
const SEARCHES: u64 = 25;

/// Longer than the library trusts its list, so that each search asks the engine what has changed.
const PAUSE: Duration = Duration::from_millis(120);

/// Reports the milliseconds of the first list and of each search. `keys` have numbers; the first
/// one is deleted.
pub(crate) fn measure(engine: &Engine, library: &Path, keys: u64) -> Outcome<Value> {
    let sessions = library::log_in(library, cluster::PASSWORD, 1)?;
    let session = sessions.first().ok_or("no session")?;
    let numbers = (0..SEARCHES).map(|search| 1 + search * keys.saturating_sub(1) / SEARCHES);
    let labels: Vec<_> =
        numbers.map(|number| Attribute::Label(cluster::numbered(number).into())).collect();
    let (found, before_list) = find_each(session, &labels)?;
    let mut ids = Vec::new();
    for key in found {
        ids.extend(session.get_attributes(key, &[AttributeType::Id])?);
    }

    let began = Instant::now();
    let listed = session.find_objects(&[PRIVATE])?.len();
    let first_list = millis_since(began);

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

/// The one private key of each name, and the milliseconds that it took to find.
fn find_each(session: &Session, names: &[Attribute]) -> Outcome<(Vec<ObjectHandle>, Vec<f64>)> {
    let find = |name: &Attribute| {
        std::thread::sleep(PAUSE);
        let began = Instant::now();
        match session.find_objects(&[PRIVATE, name.clone()])?.as_slice() {
            [key] => Ok((*key, millis_since(began))),
            found => Err(format!("{} keys have {name:?}, not one", found.len()).into()),
        }
    };
    names.iter().map(find).collect()
}

fn delete_first(client: &mut Client) -> Outcome<()> {
    let key = client.call(&FindKey { key: KeySelector::Label(cluster::numbered(0).parse()?) })?.id;
    client.call(&DeleteKey { key })?;
    Ok(())
}

fn millis_since(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1000.0
}
