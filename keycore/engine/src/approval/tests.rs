//! Checks approval texts and `docs/permissions.md` against the table of operations.

use data_encoding::HEXLOWER;
use keycore_wire::{Action, Request, Role, UserId, frame};

use super::*;
use crate::approval::key::service_of;
use crate::policy::{self, Requester};
use crate::quorum::key_proposals::keys_of;
use crate::session::Principal;

const SAMPLES: &str = include_str!("../../../../docs/internals/wire-samples.md");
const MANUAL: &str = include_str!("../../../../docs/permissions.md");

/// Returns the request of an operation from `docs/internals/wire-samples.md`.
fn sample(operation: &str) -> Vec<u8> {
    let head = format!("```hex {operation} request\n");
    let (_, rest) = SAMPLES.split_once(&head).unwrap_or_else(|| panic!("no sample of {operation}"));
    let (hex, _) = rest.split_once("```").unwrap();
    let bytes = HEXLOWER.decode(hex.replace([' ', '\n'], "").as_bytes()).unwrap();
    frame::split(&bytes, frame::MAX_FRAME).unwrap().unwrap().0.body.to_vec()
}

#[test]
fn every_approval_text_is_human_readable() {
    let admin =
        Requester::User(Principal { user: UserId([1; 16]), role: Role::Admin, session: None });
    let mut approved = 0;
    for (_, operation) in Request::TABLE {
        let body = sample(operation);
        let request = Request::decode(&body).unwrap();
        // No sample mentions the acting user's name.
        let action = request.action(None);
        let needs_admin_approvals =
            policy::authorize(action, admin).is_ok_and(|allowed| allowed.service().is_some());
        let description = approval_text(&request);
        if !needs_admin_approvals && service_of(&request).is_none() {
            continue;
        }
        approved += 1;
        assert!(description.lines().count() > 1, "{operation}: the approval text lacks arguments");
        for line in description.lines() {
            let (_, value) = line.split_once(": ").unwrap_or_else(|| panic!("{operation}: {line}"));
            let is_debug =
                ["{", "(\"", "Some(", "None", "::", "["].iter().any(|code| value.contains(code));
            assert!(!is_debug && !value.is_empty(), "{operation}: {line}");
        }
    }
    // This excludes changing another user's password, because the sample changes the user's own.
    assert_eq!(approved, 55, "operations that need approvals");
}

#[test]
fn the_documentation_lists_the_operations_of_each_service() {
    let admin =
        Requester::User(Principal { user: UserId([1; 16]), role: Role::Admin, session: None });
    for (_, operation) in Request::TABLE {
        let body = sample(operation);
        let action = match Request::decode(&body).unwrap() {
            // The sample changes the user's own password, which needs no approval.
            Request::UserChangePassword(_) => Action::ChangeOthersPassword,
            request => request.action(None),
        };
        let service = policy::authorize(action, admin).ok().and_then(|allowed| allowed.service());
        let mut rows = MANUAL.lines().filter(|line| line.starts_with('|'));
        let manual_line = rows.find(|line| line.contains(&format!("`{operation}`")));
        let expected = service.map(|service| format!("| `{}` |", service.name()));
        assert_eq!(
            manual_line.map(|row| row.split_inclusive('|').take(2).collect::<String>()),
            expected,
            "docs/permissions.md, {operation}"
        );
    }
}

#[test]
fn an_operation_that_needs_key_approvals_names_its_keys() {
    for (_, operation) in Request::TABLE {
        let body = sample(operation);
        let request = Request::decode(&body).unwrap().untimed();
        let needs_key_approvals = service_of(&request).is_some();
        assert_eq!(keys_of(&request) != (Vec::new(), None), needs_key_approvals, "{operation}");
    }
}
