//! Tests of authorization.

use keycore_wire::RefusalCode;

use super::*;

const USER: UserId = UserId([7; 16]);

fn requester(role: Role) -> Requester {
    Requester::User(Principal { user: USER, role, session: None })
}

#[test]
fn the_refusal_depends_on_whether_the_client_is_logged_in() {
    let code = |requester| authorize(Action::UserCreate, requester).err().unwrap().refusal.code;
    assert_eq!(code(Requester::Anonymous), RefusalCode::NotLoggedIn);
    assert_eq!(code(Requester::PreOfficer), RefusalCode::NotLoggedIn);
    assert_eq!(code(requester(Role::CryptoUser)), RefusalCode::PermissionDenied);
}

#[test]
fn a_permission_acts_for_the_user_it_was_given_to() {
    let permission = |requester| Permission { requester, approval: None };
    assert_eq!(permission(requester(Role::CryptoUser)).actor().unwrap(), USER);
    for nobody in [Requester::Anonymous, Requester::PreOfficer] {
        assert_eq!(permission(nobody).actor().unwrap_err().refusal.code, RefusalCode::NotLoggedIn);
    }
}

#[test]
fn an_anonymous_activation_is_made_by_the_pre_officer() {
    assert_eq!(Requester::new(Action::ActivateCluster, None), Requester::PreOfficer);
    assert_eq!(Requester::new(Action::UserCreate, None), Requester::Anonymous);
    let admin = Principal { user: USER, role: Role::Admin, session: None };
    assert_eq!(Requester::new(Action::ActivateCluster, Some(admin)), Requester::User(admin));
}

#[test]
fn an_ended_session_may_only_do_what_needs_no_login() {
    for (action, expected) in [
        (Action::Login, true),
        (Action::InitializeCluster, true),
        (Action::ActivateCluster, true),
        (Action::UserList, false),
        (Action::ClusterCsr, false),
        (Action::ClusterCsrFor, false),
        (Action::SetClusterCertificate, false),
        (Action::Sign, false),
    ] {
        assert_eq!(is_allowed_after_session_end(action), expected, "{action:?}");
    }
}
