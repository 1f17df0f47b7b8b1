//! The examples in the help and in the manual page. A test checks that every command has one, and that each parses.

use clap::Command;

/// One command line per row, without the program's name. Single quotes enclose an argument that contains spaces.
const EXAMPLES: &str = "\
demo --load
put jobs/1 waiting
get jobs/ --prefix
get jobs/1 --time 14:05
del jobs/1
watch jobs/ --prefix
history jobs/1
history jobs/ --prefix --since 1h
undo jobs/ --prefix --revision 48211
undo jobs/ --prefix --since 14:05 --until 14:06 --apply
undo /registry/ --prefix --namespace shop --from /var/backups/daymark
txn --interactive
lease grant 60
lease keep-alive 694d7a3c1e2b0f04
lease revoke 694d7a3c1e2b0f04
lease timetolive 694d7a3c1e2b0f04 --keys
lease list
user add alice
user grant-role alice reader
user get alice --detail
user list
user passwd alice
user revoke-role alice reader
user delete alice
role add reader
role grant-permission reader read jobs/ --prefix
role get reader
role list
role revoke-permission reader jobs/ --prefix
role delete reader
auth enable
auth status --user root
auth disable --user root
compaction 48211
status --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
health --cluster
top
top --once --seconds 60
member list
member add d --peer-urls https://10.0.0.4:2380 --learner
member promote d
member demote d
member update d --peer-urls https://10.0.0.5:2380
member remove d
member ensure --peer-urls http://a:2380 --data-dir data --initial-cluster a=http://a:2380,b=http://b:2380
member ensure-replica --peer-urls https://read-2.example.org:2380 --data-dir /var/lib/daymark/data
member prune-replicas --hosts 'read-{}.example.org' --keep 2
member prune-voters --from a=http://a:2380,b=http://b:2380 --to a=http://a:2380
alarm list
alarm disarm
compact 48211
defrag --cluster
check --config-file daymark.yaml
check --service --for-restart
restart --command 'ssh {host} systemctl restart daymark'
bookmark create scheduler jobs/ --prefix
bookmark watch scheduler
bookmark watch scheduler --store-position --existing -w json -- ./handle-events
bookmark recover scheduler
bookmark list
bookmark advance scheduler 48211
bookmark delete scheduler
tenant create blue --client-name blue-apiserver
tenant update blue --requests-per-second 500
tenant list
tenant show blue
tenant apply -f tenants.yaml --dry-run
tenant defaults --quota-bytes 2147483648
tenant suspend blue
tenant resume blue
tenant rename blue green
tenant branch blue blue-test
tenant delete blue-test
tenant save blue blue.db
tenant restore blue-copy blue.db
tenant move blue --endpoints old.example.org:2379 --to new.example.org:2379
tenant adopt blue
fleet add-cell c2 --at https://c2.example.org:2379
fleet move blue --to c2
fleet status
fleet split blue leases --to c2
fleet balance --dry-run
fleet drain c2
fleet undrain c2
fleet remove-cell c2
fleet settle blue
proxy --endpoints https://directory.example.org:2379 --cacert ca.crt --cert fleet-proxy.crt --key fleet-proxy.key \
 --listen-client-urls https://0.0.0.0:2379 --cert-file server.crt --key-file server.key --trusted-ca-file ca.crt
snapshot save backup.db --endpoints 10.0.0.1:2379
snapshot status backup.db -w table
snapshot restore backup.db --data-dir restored
snapshot salvage /var/backups/copy salvaged.db
backup run --to /var/backups/daymark
backup list --from /var/backups/daymark
backup restore --from /var/backups/daymark --time '2026-03-01 14:05' --data-dir restored
backup run --to s3://backups/cluster-a --once
backup verify --from /var/backups/daymark
migrate --endpoints etcd.example.org:2379 --to daymark.example.org:2379 --snapshot etcd.db
migrate --endpoints etcd.example.org:2379 --to daymark.example.org:2379 --shadow --listen-metrics 127.0.0.1:2384
go-back --data-dir /var/lib/etcd --restored /var/lib/etcd-restored
go-back --data-dir /var/lib/etcd --originals-to /var/lib/etcd-originals
mirror config/ --endpoints 10.0.0.1:2379 --to cloud.example.org:2379 --to-namespace east/
bench compare --etcd /usr/bin/etcd
bench compare --preset incidents --etcd /usr/bin/etcd
bench compare --endpoints etcd.example.org:2379 --to daymark.example.org:2379
bench put --clients 100 --total 100000
bench range jobs/1 --total 100000
bench kubernetes --nodes 5000 --duration 600
bench txn-put --total 10000
bench txn-mixed --total 10000
bench stm --keys 100 --total 10000
bench updates --objects 10000 --duration 60
bench lease-grant --total 10000
bench lease-keepalive --leases 1000 --duration 60
bench watch --watchers 1000 --total 10000
bench watch-get --watchers 1000
bench watch-latency --streams 10 --total 1000
bench watch-progress --total 1000
bench watch-resume --watchers 1000
completion bash
man
version
etcdctl endpoint status --cluster -w table
etcdutl snapshot status backup.db";

/// A command with sub-commands shows only the first of their examples.
const SHOWN_MAX: usize = 3;

/// The examples of the command at `path`, such as `member add`.
fn of(path: &str) -> impl Iterator<Item = &'static str> {
    let matches = move |line: &&str| line.strip_prefix(path).is_some_and(|it| it.is_empty() || it.starts_with(' '));
    EXAMPLES.lines().filter(matches).take(SHOWN_MAX)
}

/// Adds examples to the help of all commands below `parent`. `prefix` is the path of `parent` followed by a space, or
/// empty for the program itself.
pub fn add(parent: Command, prefix: &str) -> Command {
    parent.mut_subcommands(|command| {
        if command.is_hide_set() {
            return command;
        }
        let path = format!("{prefix}{}", command.get_name());
        let mut lines = vec!["Examples:".to_owned()];
        lines.extend(of(&path).map(|example| format!("  daymark {example}")));
        lines.extend(command.get_after_help().map(|note| format!("\n{note}")));
        add(command.after_help(lines.join("\n")), &format!("{path} "))
    })
}

/// The arguments of each example.
#[cfg(test)]
pub fn arguments() -> impl Iterator<Item = Vec<std::ffi::OsString>> {
    EXAMPLES.lines().map(|line| {
        let pieces = line.split('\'').zip([false, true].into_iter().cycle());
        let words = pieces
            .flat_map(|(piece, is_quoted)| if is_quoted { vec![piece] } else { piece.split_whitespace().collect() });
        words.map(std::ffi::OsString::from).collect()
    })
}
