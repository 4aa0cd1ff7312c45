//! `hsm device list`: the devices, the users who are bound to them, and their keys.

use keycore_wire::{
    Attribute, Attributes, CheckDeviceKey, DeviceBindingInfo, DeviceKeyInfo, ListDeviceBindings,
    ListDevices, RefusalCode, UserInfo,
};
use serde_json::{Value, json};

use crate::connection::UserClient;
use crate::device_status;
use crate::error::CliError;
use crate::output::{Output, table, timestamp};
use crate::query::{list_device_keys, list_users};

/// A key, with its owner's name and the outcome of its test.
struct ListedKey {
    info: DeviceKeyInfo,
    owner: String,
    /// `None` if the key was not tested.
    test: Option<Result<(), CliError>>,
}

pub(super) fn run(engine: &UserClient, check: bool) -> Result<Output, CliError> {
    let devices = engine.call(&ListDevices)?.devices;
    let bindings = match bindings(engine) {
        Err(error) if error.is_refusal(RefusalCode::PermissionDenied) && !check => Vec::new(),
        bindings => bindings?,
    };
    let users = list_users(|request| engine.call(request))?;
    let mut keys: Vec<_> = list_device_keys(engine)?
        .into_iter()
        .map(|info| ListedKey {
            owner: owner_name(&info, &users),
            test: (check && info.label.is_some())
                .then(|| engine.call(&CheckDeviceKey { key: info.id }).map(drop)),
            info,
        })
        .collect();
    keys.sort_by(|a, b| a.order().cmp(&b.order()));

    let mut text = device_status::table(&devices);
    if !bindings.is_empty() {
        let row = |binding: &DeviceBindingInfo| {
            [binding.user.to_string(), binding.device.to_string(), binding.usages.to_string()]
        };
        let rows: Vec<_> = bindings.iter().map(row).collect();
        text.push_str(&format!("\n{}", table(["BOUND USER", "DEVICE", "USAGE"], &rows)));
    }
    if !keys.is_empty() {
        let headers = ["KEY", "OWNER", "DEVICE", "USAGE", "ORIGIN", "STATE", "ID"];
        let rows: Vec<_> = keys.iter().map(ListedKey::row).collect();
        text.push_str(&format!("\n{}", table(headers, &rows)));
    }
    let binding_json = |binding: &DeviceBindingInfo| {
        let usages = names(binding.usages);
        json!({ "user": binding.user, "device": binding.device, "usages": usages })
    };
    let data = json!({
        "devices": device_status::json(&devices),
        "bindings": bindings.iter().map(binding_json).collect::<Value>(),
        "keys": keys.iter().map(ListedKey::json).collect::<Value>(),
    });
    Ok(keys.iter().fold(Output::new(text, data), |output, key| match key.error() {
        Some(error) => output
            .note(format!("key {} can't sign: {error}", key.info.id))
            .incomplete(CliError::REFUSED),
        None => output,
    }))
}

fn bindings(engine: &UserClient) -> Result<Vec<DeviceBindingInfo>, CliError> {
    let mut bindings = Vec::new();
    let mut after = None;
    loop {
        let page = engine.call(&ListDeviceBindings { after })?;
        bindings.extend(page.bindings);
        after = page.next;
        if after.is_none() {
            return Ok(bindings);
        }
    }
}

fn owner_name(key: &DeviceKeyInfo, users: &[UserInfo]) -> String {
    let owner = users.iter().find(|user| user.id == key.owner);
    owner.map_or_else(|| "-".to_owned(), |user| user.name.to_string())
}

fn names(usages: Attributes) -> Vec<&'static str> {
    usages.iter().map(Attribute::name).collect()
}

impl ListedKey {
    fn order(&self) -> impl Ord {
        (&self.info.device, self.info.label.is_none(), &self.owner, &self.info.label)
    }

    fn error(&self) -> Option<&CliError> {
        self.test.as_ref()?.as_ref().err()
    }

    fn origin(&self) -> &'static str {
        if self.info.is_generated { "generated" } else { "adopted" }
    }

    fn state(&self) -> &'static str {
        match (&self.test, &self.info.label) {
            (Some(Ok(())), _) => "verified",
            (Some(Err(_)), _) => "failed",
            (None, Some(_)) => "in-use",
            (None, None) if self.info.is_prunable => "prunable",
            (None, None) => "unused",
        }
    }

    fn row(&self) -> [String; 7] {
        let key = &self.info;
        [
            key.label.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
            self.owner.clone(),
            key.device.to_string(),
            key.usages.to_string(),
            self.origin().to_owned(),
            self.state().to_owned(),
            key.id.to_string(),
        ]
    }

    fn json(&self) -> Value {
        let key = &self.info;
        let mut data = device_status::key_json(key);
        data["id"] = key.id.to_string().into();
        data["label"] = json!(key.label);
        data["owner"] = key.owner.to_string().into();
        data["usages"] = names(key.usages).into();
        data["origin"] = self.origin().into();
        data["state"] = self.state().into();
        data["error"] = self.error().map(ToString::to_string).into();
        data["created_at"] = timestamp(key.created_at).into();
        data
    }
}
