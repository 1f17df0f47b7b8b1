//! The library `daymark-backup`, as another program uses it.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use daymark_backup::snapshot::NewMember;
use daymark_backup::{
    Access, ErrorKind, Event, Location, Progress, Recipients, Recorder, RecorderEvent, Restore, Result, Schedule,
    TenantOptions,
};
use daymark_client::Config;
use daymark_tests::cluster::Cluster;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

const HOUR: Duration = Duration::from_secs(3600);

fn start() -> (Cluster, Access, Location, mpsc::Receiver<Event>) {
    let cluster = Cluster::builder(1).in_memory().command_flags(&["--command-timeout=4m"]).start();
    let access = Access::new(Config::new([cluster.endpoint(0)]));
    let mut location = Location::new(cluster.home().join("backups").display().to_string(), Handle::current());
    let (sender, events) = mpsc::channel();
    location.progress = Progress::new(move |event| drop(sender.send(event)));
    (cluster, access, location, events)
}

#[tokio::test]
async fn a_program_restores_a_tenant_and_tells_failures_by_their_kinds() -> Result<()> {
    let (cluster, access, location, events) = start();
    cluster.ask(0, "tenant create blue --allow-unprotected").expect(0, &[]);
    cluster.ask(0, "put a kept --tenant blue").expect(0, &[]);
    let root = access.client()?;
    let home = cluster.home().to_owned();
    spawn_blocking(move || -> Result<()> {
        Recorder::new(&access, &location, Schedule::new(HOUR, HOUR, HOUR)?)?.run_once()?;
        assert_eq!(daymark_backup::list(&location)?.tenants[0].name, "blue");
        let mut options = TenantOptions::default();
        options.allow_unprotected = true;
        let restore = |tenant: &str, revision, into| {
            let mut restore = Restore::new(location.clone());
            restore.tenant = Some(tenant.into());
            restore.choice.revision = revision;
            restore.into_tenant(&root, into, &options).map(|it| it.revision).map_err(|error| error.kind())
        };
        assert_eq!(restore("red", None, "copy"), Err(ErrorKind::NotFound));
        assert_eq!(restore("blue", Some(99), "copy"), Err(ErrorKind::NotBackedUp));
        assert_eq!(restore("blue", None, "blue"), Err(ErrorKind::AlreadyExists));
        assert_eq!(restore("blue", None, "copy"), Ok(2_000_000_000));
        assert!(events.try_iter().any(|event| matches!(event, Event::StateFound { revision: 2, .. })));

        std::fs::remove_dir_all(home.join("backups/tenants"))?;
        assert_eq!(Restore::new(location).verify().map_err(|error| error.kind()), Err(ErrorKind::Incomplete));
        Ok(())
    })
    .await??;
    cluster.ask(0, "get a --tenant copy").expect(0, &["kept"]);
    Ok(())
}

#[tokio::test]
async fn a_recorder_stops_with_its_sender_and_leaves_no_thread_behind() -> Result<()> {
    let (cluster, access, mut location, events) = start();
    let key = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
    location.recipients = Some(Arc::new(Recipients::parse_list(key)?));
    let restore = Restore::new(location.clone());
    let mut member = NewMember::default();
    member.data_dir = Some(cluster.home().join("restored"));
    let (stop, stopped) = mpsc::channel();
    let recorder =
        spawn_blocking(move || Recorder::new(&access, &location, Schedule::new(HOUR, HOUR, HOUR)?)?.run(stopped));
    let events = spawn_blocking(move || {
        assert!(
            until_closed(&events)
                .any(|event| matches!(event, Event::Recorder { event: RecorderEvent::FullSaved { .. }, .. }))
        );
        events
    })
    .await?;
    drop(stop);
    recorder.await??;
    let restored = spawn_blocking(move || restore.into_directory(&member)).await?;
    assert_eq!(restored.map_err(|error| error.kind()), Err(ErrorKind::MissingKey));
    // Each thread of the recorder holds a sender.
    until_closed(&events).for_each(drop);
    Ok(())
}

fn until_closed(events: &mpsc::Receiver<Event>) -> impl Iterator<Item = Event> {
    std::iter::from_fn(|| match events.recv_timeout(Duration::from_secs(240)) {
        Err(mpsc::RecvTimeoutError::Timeout) => panic!("a sender is alive, and sends nothing"),
        event => event.ok(),
    })
}
