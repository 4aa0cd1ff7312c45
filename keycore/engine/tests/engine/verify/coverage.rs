//! Accounts for every operation of the protocol, so that a new one can't skip the search.

use keycore_wire::Request;

/// The operations that the search sends. It fails if the engine finds one of them always invalid.
const MOVES: &str = "
    GenerateKey ImportKey CreateKey DeriveKey AgreeSecret AgreeExtended WrapKey WrapKeyFor UnwrapKey
    TlsSign TlsSignTimed Sign SignData SignInContext SignExtended UploadMessage SignUploaded
    Encrypt EncryptInContext GenerateDataKey Decrypt DecryptInContext DecryptOaep DecryptWithSubkey
    ReEncrypt ReEncryptFromSubkey SignAcme Encapsulate Decapsulate
    SetAttribute ChangeKey SetGivenNames KeepKey SetKeyState ShareKey UnshareKey DeleteKey
    RotateKey RotateAndKeep RotateAndKeepUsable AddKeyVersion TrustPublicKey SetUnwrapFamily
    QuorumPropose QuorumApprove QuorumDelete QuorumSetValue QuorumSetPolicy
    UserCreate UserDelete UserChangePassword UserSetPeerUid UserRemoveKey ZeroizeKeys BackupCreate";

/// The other operations, each with the reason why it is not a move.
const NOT_MOVES: &[(&str, &str)] = &[
    (
        "returns only metadata; the searcher is given that of every key",
        "ListKeys FindKey PublicKey ListShares ListSharedKeys ListSessionKeys ListNamedKeys
         ListKeyVersions ListKeyDetails ListUnwrapFamilies ListOldKeys",
    ),
    (
        "returns only whether a signature is valid, and needs no approvals",
        "VerifyData VerifyInContext VerifyExtended VerifyUploaded",
    ),
    ("uses no key", "Random Digest RecordEvent RecordChange"),
    (
        "stores or returns objects, which contain only what a client put there",
        "CreateObject ReplaceObject DeleteObject ListObjects ListPublicObjects ChangePublicReaders",
    ),
    (
        "reports the state of the cluster, and neither uses nor changes a user's key",
        "Hello Ping ClusterInfo EngineHealth EngineReport SelfTest ListMachines StoreHealth UserList
         SessionList QuorumList QuorumListOwn QuorumPolicy BackupList ListAnchors GetMlDsaAuditKey
         IdentifyUnseal FindSignature ListClients",
    ),
    (
        "starts or ends sessions; the searcher is logged in with all credentials that it has",
        "Login Resume Logout PeerLogin LoginChallenge SignedLogin SessionEnd EndWithConnection
         ContinueSession UserLogout",
    ),
    (
        "needs the engine's own uid, and root is outside the search; clients.rs tests that",
        "AdmitClient RemoveClient RequireAdmission",
    ),
    ("changes only the records of the caller's machine; clients.rs tests that", "ConfirmClient"),
    ("needs a certificate and a record of the sites' CA; site_ca.rs tests it", "RenewCertificate"),
    ("replaces only the caller's own key; the searcher has approval keys", "UserRegisterKey"),
    (
        "is refused by an active, unsealed cluster",
        "InitializeCluster InitializeBy ActivateCluster UnsealCluster BackupRestore",
    ),
    (
        "reads a backup that the client supplies, and needs the identity that decrypts it",
        "BackupVerify BackupChunk BackupEnd BackupEndBy",
    ),
    (
        "acts on the cluster's own keys or machines; quorum.rs tests the admins' approvals",
        "ChangeUnseal RotateClusterKey PrepareCustodians ConfirmCustodians ClusterCsr
         ClusterCsrFor SetClusterCertificate AddClusterCertificate ZeroizeCluster ForgetMachine",
    ),
    (
        "needs a device, and keys in devices are outside the search",
        "BindDevice AdoptDeviceKey ListDevices ListDeviceKeys ListDeviceBindings
         CheckDeviceKey InspectDevice DestroyDeviceKeys MoveDevice",
    ),
];

pub(super) fn moves() -> impl Iterator<Item = &'static str> {
    MOVES.split_whitespace()
}

#[test]
fn every_operation_is_a_move_or_has_a_reason_not_to_be() {
    let others = NOT_MOVES.iter().flat_map(|(_, operations)| operations.split_whitespace());
    let listed: Vec<_> = moves().chain(others).collect();
    for (_, operation) in Request::TABLE {
        let count = listed.iter().filter(|name| *name == operation).count();
        assert_eq!(count, 1, "add a move for {operation}, or list it once in NOT_MOVES");
    }
    assert_eq!(listed.len(), Request::TABLE.len(), "a listed operation does not exist");
    println!("{} of {} operations are moves", moves().count(), listed.len());
}
