//! A batch of commands. The decoder ends at its first error. Counting and removing commands, which skip over the
//! messages, agree with the decoder.

use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_core::command::{self, Identity, Kind, TenantChange, TenantCommand};
use daymark_core::rpc::Rpc;
use prost::Message;

use crate::{Target, samples};

pub const TARGET: Target = Target { name: "commands", harness, seeds, memory_mib_max: 16 };

/// The commands as `Debug` prints them; `None` if the batch is refused.
fn decode(batch: &[u8]) -> Option<Vec<String>> {
    let mut commands = command::commands(Bytes::copy_from_slice(batch));
    let decoded = commands.by_ref().map(|command| Some(format!("{:?}", command.ok()?))).collect();
    assert!(commands.next().is_none(), "a command after an error");
    decoded
}

fn harness(input: &[u8]) -> bool {
    let count = command::count(input);
    let Some(commands) = decode(input).filter(|commands| !commands.is_empty()) else { return false };
    assert_eq!(count, commands.len());
    let (mut batch, mut wanted) = (input.to_vec(), [false, true].into_iter().cycle());
    command::retain(&mut batch, 1, || wanted.next() == Some(true));
    assert_eq!(decode(&batch), Some(commands.into_iter().skip(1).step_by(2).collect()));
    true
}

/// The command without a caller, and again with a caller in a tenant.
fn batch(kind: Kind, message: &impl Message) -> Vec<u8> {
    let mut batch = Vec::new();
    command::append(&mut batch, kind, None, message);
    command::append_in(&mut batch, 300, kind, Some(&Identity { user: "root".into(), auth_revision: 3 }), message);
    batch
}

fn seeds() -> Vec<Vec<u8>> {
    macro_rules! named_alike {
        ($($name:ident)*) => { [$((Kind::$name, Rpc::$name)),*] };
    }
    let requests = named_alike!(
        Put DeleteRange Txn Compact LeaseGrant LeaseRevoke Alarm AuthEnable AuthDisable UserAdd UserDelete
        UserChangePassword UserGrantRole UserRevokeRole RoleAdd RoleDelete RoleGrantPermission RoleRevokePermission
        BookmarkCreate BookmarkAdvance BookmarkDelete BookmarkRewind
    );
    let mut seeds = Vec::new();
    for (kind, rpc) in requests {
        let message = samples::request_type(rpc).expect("a type");
        seeds.extend((0..4).map(|variant| batch(kind, &samples::sample(&message, variant))));
    }
    seeds.dedup();
    let (ids, grants, urls) = (vec![5], vec![1], vec!["http://example.org:2379".to_owned()]);
    let founders = vec![command::FounderName { id: 2, name: "b".into() }];
    let create = v1::CreateTenantRequest::decode(&samples::request(Rpc::TenantCreate)[..]).expect("a sample");
    let fill = v1::FillTenantRequest::decode(&samples::request(Rpc::TenantFill)[..]).expect("a sample");
    let tenants = |change| batch(Kind::Tenants, &TenantCommand { change: Some(change), ..Default::default() });
    seeds.extend([
        batch(
            Kind::LeaseExpire,
            &command::LeaseExpire { ids: ids.clone(), grants: grants.clone(), term: 2, keys_max: 9 },
        ),
        batch(
            Kind::LeaseCheckpoint,
            &command::LeaseCheckpoint { ids, grants, remaining_secs: vec![9], term: 2, unix_secs: 0 },
        ),
        batch(Kind::MemberUpdate, &command::MemberPeerUrls { id: 1, peer_urls: urls.clone() }),
        batch(
            Kind::MemberAttributes,
            &command::MemberAttributes { id: 1, name: "a".into(), client_urls: urls, founders },
        ),
        batch(Kind::Format, &command::FormatStep { version: 2, large_keys: vec!["key".into()] }),
        batch(Kind::AssignToken, &command::AssignToken { user: "root".into(), letters: "abc".into(), unix_ms: 1 }),
        batch(Kind::BookmarkTick, &command::BookmarkTick { unix_secs: 1, quota_bytes: -1 }),
        tenants(TenantChange::Create(create)),
        tenants(TenantChange::Fill(fill)),
    ]);
    seeds
}
