//! Which of etcd's tests are not run, and why.

use daymark_tests::foreign::TimeCheck;

/// By their reasons. `Test/part` leaves out that part alone.
pub const LEFT_OUT: &[(&str, &[&str])] = &[
    (
        "reads or damages etcd's own files; what Daymark does about damage to its own is in faults.rs and lost_disks.rs",
        &[
            "TestBreakConsistentIndexNewerThanSnapshot",
            "TestCompactHashCheckDetectCorruption",
            "TestCompactHashCheckDetectCorruptionInterrupt",
            "TestCompactHashCheckDetectCorruptionInterruptWithFeatureGate",
            "TestCompactHashCheckDetectCorruptionWithFeatureGate",
            "TestCtlV3DefragOffline",
            "TestEtcdCorruptHash",
            "TestEtctlutlMigrate",
            "TestForceNewCluster_BackendConsistentIndexAheadOfWAL",
            "TestForceNewCluster_MemberCount",
            "TestHTTPLivezReadyzHandler/corrupt",
            "TestPeriodicCheckDetectsCorruption",
            "TestRestoreCompactionRevBump",
        ],
    ),
    (
        "needs the etcd before this one beside it, on the same files or in the same cluster",
        &[
            "TestClusterUpgradeAfterPromotingMembers",
            "TestDowngradeCancellationAfterDowngrading1InClusterOf3",
            "TestDowngradeCancellationAfterDowngrading2InClusterOf3",
            "TestDowngradeCancellationRightAfterEnablingClusterOf1",
            "TestDowngradeCancellationRightAfterEnablingClusterOf3",
            "TestDowngradeCancellationWithoutEnablingClusterOf1",
            "TestDowngradeCancellationWithoutEnablingClusterOf3",
            "TestDowngradeUpgrade2InClusterOf3",
            "TestDowngradeUpgradeClusterOf1",
            "TestDowngradeUpgradeClusterOf1WithSnapshot",
            "TestDowngradeUpgradeClusterOf3",
            "TestDowngradeUpgradeClusterOf3WithSnapshot",
            "TestMixVersionsSnapshotByAddingMember",
            "TestMixVersionsSnapshotByMockingPartition",
            "TestReleaseUpgrade",
            "TestReleaseUpgradeWithRestart",
            "TestV2DeprecationSnapshotMatches",
            "TestV2DeprecationSnapshotRecover",
        ],
    ),
    (
        "expects the version 3.7.0, on which etcd 3.6 does not start; maintenance.rs checks for 3.6.0",
        &["TestCtlV3SnapshotVersion"],
    ),
    (
        "needs faults that are compiled into etcd",
        &[
            "TestDefragNoSpace",
            "TestFailoverOnDefrag",
            "TestHTTPHealthHandler/overloaded_server_slow_apply",
            "TestHTTPHealthHandler/raft_loop_deadlock",
            "TestHTTPHealthHandler/slow_buffer_write_back_with_auth_enabled",
            "TestHTTPLivezReadyzHandler/overloaded_server_slow_apply",
            "TestHTTPLivezReadyzHandler/raft_loop_deadlock",
            "TestHTTPLivezReadyzHandler/slow_buffer_write_back_with_auth_enabled",
            "TestIssue20271",
            "TestLeaseRevokeDuringRenew",
            "TestLeaseRevoke_ClientSwitchToOtherMember",
            "TestLeaseRevoke_IgnoreOldLeader",
            "TestRecoverSnapshotBackend",
            "TestReproduce17780",
            "TestReproduce19406",
            "TestResumeCompactionOnTombstone",
            "TestSnapDBDirSyncErrorRecovery",
            "TestSnapDBReceiveCrashWindow",
        ],
    ),
    (
        "is still empty, and skips itself",
        &[
            "TestDowngradeWithInvalidAuth",
            "TestDowngradeWithNoAuth",
            "TestDowngradeWithRootAuth",
            "TestDowngradeWithUserAuth",
            "TestMoveLeaderWithInvalidAuth",
            "TestMoveLeaderWithNoAuth",
            "TestMoveLeaderWithRootAuth",
            "TestMoveLeaderWithUserAuth",
            "TestSnapshotWithInvalidAuth",
            "TestSnapshotWithNoAuth",
            "TestSnapshotWithRootAuth",
            "TestSnapshotWithUserAuth",
        ],
    ),
    (
        "waits for words of Go's libraries in the log; who is let in is in peer_tls.rs and tls.rs",
        &[
            "TestAuthority",
            "TestEtcdPeerCNAuth",
            "TestEtcdPeerLocalAddr",
            "TestEtcdPeerMultiCNAuth",
            "TestEtcdPeerNameAuth",
        ],
    ),
    (
        "waits for words about the inside of etcd in the log",
        &[
            "TestBootstrapDefragFlag",
            "TestEtcdDeprecatedFlags",
            "TestSnapshotCatchupEntriesFlag",
            "TestV2DeprecationEnforceDefaultValue",
        ],
    ),
    (
        "wants every metric; which do not exist here, and why, is in ABSENT of operations.rs",
        &["TestNoMetricsMissing", "TestV3MetricsInsecure", "TestV3MetricsSecure"],
    ),
    (
        "cuts a member off from those who connect to it, and it still reaches them: here what a member says goes over \
         connections it made itself",
        &[
            "TestHTTPHealthHandler/network_partitioned",
            "TestHTTPLivezReadyzHandler/network_partitioned",
            "TestPeerStreamReadTimeout",
        ],
    ),
    ("expects the length of a header without etcd 3.8's leader_id", &["TestCtlV3GetFormat"]),
    ("expects the refusal of etcd 3.5's default value, which is accepted here", &["TestV2DeprecationNotYet"]),
    (
        "members without --peer-trusted-ca-file: docs/decisions/0013-judge-certificates-as-go-does.md",
        &["TestEtcdTLSVersion"],
    ),
    ("reads a sample out of etcd's repository that is not among the tests", &["TestEtcdExampleConfig"]),
];

/// Left out as well if the tests run in a tenant, through `tests/tools/in-tenant.sh`.
pub const NOT_IN_A_TENANT: &[(&str, &[&str])] = &[
    (
        "changes the members, the leader or the version, which a tenant may not",
        &[
            "TestAuthCluster",
            "TestAuthMemberAdd",
            "TestAuthMemberRemove",
            "TestCtlV3AuthMemberUpdate",
            "TestCtlV3ConsistentMemberList",
            "TestCtlV3MemberAdd",
            "TestCtlV3MemberAddAsLearner",
            "TestCtlV3MemberAddAsLearnerWithOneMemberDown",
            "TestCtlV3MemberListSerializable",
            "TestCtlV3MemberPromoteWithAuthFromFollower",
            "TestCtlV3MemberPromoteWithAuthFromLeader",
            "TestCtlV3MemberUpdate",
            "TestCtlV3MemberUpdateClientAutoTLS",
            "TestCtlV3MemberUpdateClientTLS",
            "TestCtlV3MemberUpdateNoTLS",
            "TestCtlV3MemberUpdatePeerTLS",
            "TestCtlV3MoveLeaderScenarios",
            "TestCurlV3ClusterOperations",
            "TestCurlV3MaintenanceDowngrade",
            "TestCurlV3MaintenanceMoveleader",
            "TestForceNewCluster",
            "TestGrpcProxyAutoSync",
            "TestIssue6361",
            "TestMemberAdd",
            "TestMemberRemove",
            "TestMemberReplace",
            "TestMemberReplaceWithLearner",
            "TestReproduce20340",
            "TestRuntimeReconfigDecreaseClusterSize",
            "TestRuntimeReconfigGrowClusterSize",
            "TestRuntimeReconfigRollingUpgrade",
            "TestV3LearnerMetricApplyFromSnapshotTest",
            "TestV3LearnerMetricRecover",
        ],
    ),
    ("signs a token itself, which names no tenant", &["TestAuthJWTOnly"]),
    ("expects an alarm in /health, which describes the member", &["TestHTTPHealthHandler"]),
    (
        "does not listen on a port of localhost, which the stand-in needs",
        &["TestEtcdAdvertiseClientUnix", "TestEtcdMultiPeer"],
    ),
];

/// Left out beside those if the tests run through proxies, by `tests/tools/through-proxy.sh`.
pub const NOT_THROUGH_A_PROXY: &[(&str, &[&str])] = &[
    (
        "needs --auto-tls, and a proxy has no directory for a certificate",
        &[
            "TestClusterOf3UsingV3Discovery_1endpoint",
            "TestClusterOf3UsingV3Discovery_3endpoints",
            "TestCtlV3LeaseKeepAliveClientAutoTLS",
            "TestCtlV3LeaseKeepAliveClientAutoTLSDisableFastKeepAlive",
            "TestNoErrorLogsDuringNormalOperations",
        ],
    ),
    ("expects a member's version in /metrics, which describes the proxy", &["TestCurlV3CipherSuitesValid"]),
    ("connects to an address that names no tenant, and a proxy serves only tenants", &["TestGateway"]),
];

/// Keep the machine busy for long and add little to the others.
pub const SLOW: &[&str] = &["TestCurlV3_MaxStreamsNoTLS_BelowLimit_Large", "TestVerifyHashKVAfterCompact"];

/// Need all cores to keep a limit of time. Each runs with no other test beside it, and only in the long level.
pub const ALONE: &[&str] = &[
    // They start etcdctl 400 times within 40 s, and 1,000 times within 30 s.
    "TestCtlV3AuthCertCNWithWithConcurrentOperation",
    "TestEtcdHealthyWithTinySnapshotCatchupEntries",
    // They load the machine on purpose, and allow 150 ms for an event meanwhile.
    "TestWatchDelayForEvent",
    "TestWatchDelayForManualProgressNotification",
    "TestWatchDelayForPeriodicProgressNotification",
];

/// Take half a minute and more, the longest first. They wait most of that time.
pub const LONG: &[&str] = &[
    "TestMemberAdd",
    "TestRuntimeReconfigGrowClusterSize",
    "TestCtlV3MemberAddAsLearnerWithOneMemberDown",
    "TestRuntimeReconfigRollingUpgrade",
    "TestMemberRemove",
    "TestForceNewCluster",
    "TestForceNewCluster_AddLearner_MemberCount",
    "TestRuntimeReconfigDecreaseClusterSize",
];

/// A test gives etcdctl a tenth of a second to begin waiting, and interrupts it. It ends so if it has no handler yet.
const SIGNALLED_EARLY: &str = "unexpected exit code [130]";

/// The only tests that may be repeated. They allow a tenth of a second for an event, or a second or two for etcdctl.
pub const TIME_CHECKS: &[TimeCheck] = &[
    TimeCheck {
        test: "TestCtlV3Elect",
        late: &["timed out electing", "timed out from waiting to holding"],
        wrong: &["\" prefix"],
    },
    TimeCheck {
        test: "TestCtlV3Lock",
        late: &["timed out locking", "timed out from waiting to holding", SIGNALLED_EARLY],
        wrong: &["\" prefix"],
    },
    TimeCheck { test: "TestDeleteEventDrop_Issue18089", late: &["timed out getting watch response"], wrong: &[] },
    // It types a password for a command that asks for none, and has to be quicker than that command.
    TimeCheck {
        test: "TestCtlV3AuthCertCNAndUsernameNoPassword",
        late: &["write /dev/ptmx: file already closed"],
        wrong: &[],
    },
    // etcdctl has to connect between restarts that follow each other within a second.
    TimeCheck {
        test: "TestCtlV3ConsistentMemberList",
        late: &["\"0\" is not positive"],
        wrong: &["should have 1 item"],
    },
];
