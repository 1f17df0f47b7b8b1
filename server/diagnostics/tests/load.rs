//! What `daymark top` is made of: samples whose sums are right, and prefixes at the useful depth.

#![allow(clippy::disallowed_methods, reason = "samples have an age")]

use std::time::Duration;

use daymark_api::daymark::v1::{Origin, SlowRequest, TopRequest};
use daymark_core::subject::{Client, Subject};
use daymark_diagnostics::load::Amounts;
use daymark_diagnostics::load::recorder::{Recorder, Source};
use daymark_diagnostics::load::report::{Record, Report};
use daymark_diagnostics::load::sampler::{SAMPLES_PER_SECOND, Sampler, thin};
use daymark_diagnostics::load::summary::summarize;
use tokio::time::Instant;

const SECOND: Duration = Duration::from_secs(1);
const SMALL: Amounts = Amounts { requests: 1.0, bytes: 100.0, seconds: 0.001 };

/// The tolerances are more than eight standard deviations.
#[track_caller]
fn assert_near(estimate: f64, truth: f64, tolerance: f64) {
    assert!((estimate / truth - 1.0).abs() < tolerance, "{estimate} for {truth}");
}

#[test]
fn every_request_is_kept_at_a_low_rate_also_after_a_flood() {
    let sampler = Sampler::default();
    assert!((0..100).all(|_| sampler.offer(SMALL) == Some(SMALL)));
    assert!((0..200_000).filter_map(|_| sampler.offer(SMALL)).count() < 1500, "the first second of a flood");
    sampler.begin_period(SECOND);
    sampler.begin_period(SECOND);
    assert!((0..100).all(|_| sampler.offer(SMALL) == Some(SMALL)));
}

/// A sampler with a fixed step would see only some of the clients, which take turns here.
#[test]
fn sums_of_a_high_rate_are_right_and_samples_are_few() {
    const SECONDS: usize = 400;
    const LARGE: Amounts = Amounts { bytes: 5e6, ..SMALL };
    const SLOW: Amounts = Amounts { seconds: 50.0, ..SMALL };
    let (sampler, mut sums, mut kept) = (Sampler::default(), [Amounts::default(); 4], 0);
    for _ in 0..SECONDS {
        for number in 0..4000 {
            if let Some(amounts) = sampler.offer(SMALL) {
                (sums[number % 4], kept) = (sums[number % 4] + amounts, kept + 1);
            }
        }
        for heavy in [LARGE, SLOW] {
            assert_near(sampler.offer(heavy).expect("it is always kept").requests, 1.0, 0.001);
        }
        sampler.begin_period(SECOND);
    }
    assert!(kept as f64 <= SAMPLES_PER_SECOND * SECONDS as f64, "{kept} samples");
    for sum in sums {
        assert_near(sum.requests, 1000.0 * SECONDS as f64, 0.15);
        assert_near(sum.bytes, 100_000.0 * SECONDS as f64, 0.15);
    }
}

#[test]
fn thinning_keeps_the_sums_and_the_heavy_items() {
    let heavy = Amounts { bytes: 1e9, ..SMALL };
    let mut items: Vec<_> = (0..20_000).map(|number| (number % 2, SMALL)).chain([(2, heavy)]).collect();
    thin(&mut items, 6000, |item| &mut item.1);
    assert!(items.len() <= 6000 && items.contains(&(2, heavy)));
    for client in 0..2 {
        assert_near(items.iter().filter(|item| item.0 == client).map(|item| item.1.requests).sum(), 10_000.0, 0.15);
    }
}

#[test]
fn a_recorder_stays_small_whatever_it_is_given() {
    let (recorder, begun) = (Recorder::default(), Instant::now());
    let source = || Source { client: Client::default(), subject: Subject::copy_of(&[7; 9999], &[]), method: "Put" };
    for second in 1..=200_u32 {
        // In the first second, each is sampled, because it is much larger than those before it.
        for number in 0..700_i32 {
            recorder.count(Amounts { bytes: 1.5_f64.powi(number), ..SMALL }, source);
            recorder.note_slow(Duration::from_millis(number as u64), || (source(), SlowRequest::default()));
        }
        assert!(second > 1 || recorder.samples(Duration::MAX).len() <= 512);
        recorder.tick(begun + second * SECOND);
    }
    let (samples, slow) = (recorder.samples(Duration::MAX), recorder.slow_requests());
    assert!((1000..7000).contains(&samples.len()), "{} samples", samples.len());
    assert!(samples.iter().all(|sample| sample.source.subject.key.len() == 256));
    assert!((1..=61 * 8).contains(&slow.len()) && slow.iter().all(|slow| slow.details.took_micros > 690_000));
}

/// Each entry is a pattern of keys, a range end and a count. `#` in the pattern becomes the number of the request, and
/// `%` that number modulo ten. Returns the first rows.
fn prefixes(given: &str, rows: u32, load: &[(&str, &str, usize)]) -> Vec<String> {
    let mut records = Vec::new();
    for (pattern, range_end, count) in load {
        records.extend((0..*count).map(|number| {
            let key = pattern.replace('#', &number.to_string()).replace('%', &(number % 10).to_string()).into();
            let origin = Origin { key, range_end: range_end.to_string().into(), ..Default::default() };
            Record { origin, method: "Put".into(), requests: 1.0, bytes: 100.0, seconds: 0.001 }
        }));
    }
    let request = TopRequest { limit: rows, prefix: given.to_owned().into(), ..Default::default() };
    let top = summarize(Report { records, ..Default::default() }, Vec::new(), &request);
    top.prefixes.iter().map(|row| String::from_utf8_lossy(&row.name).into_owned()).collect()
}

#[test]
fn kubernetes_has_rows_for_resources_and_what_stands_out() {
    let usual = [
        ("/registry/leases/kube-node-lease/node-#", "", 300),
        ("/registry/pods/team-%/web-#", "", 200),
        ("/registry/example.com/widgets/team-%/w#", "", 100),
        ("/registry/minions/node-#", "", 50),
        ("/registry/kind-%/team-%/x", "", 20),
        ("compact_rev_key", "", 1),
    ];
    let resources = [
        "/registry/leases/kube-node-lease/",
        "/registry/pods/",
        "/registry/example.com/widgets/",
        "/registry/minions/",
    ];
    assert_eq!(prefixes("", 4, &usual), resources);
    for (flood, first) in [
        (("/registry/pods/team-%/job-#", "", 5000), "/registry/pods/"),
        (("/registry/pods/team-3/job-#", "", 5000), "/registry/pods/team-3/"),
        (("/registry/configmaps/team-3/lock", "", 5000), "/registry/configmaps/team-3/lock"),
        // The pages of a list.
        (("/registry/secrets/team-%/s#\0", "/registry/secrets0", 5000), "/registry/secrets/"),
        (("\0", "\0", 5000), "\0"),
    ] {
        assert_eq!(prefixes("", 1, &[&usual[..], &[flood]].concat()), [first]);
    }
    assert_eq!(prefixes("/registry/pods/", 1, &usual[1..2]), ["/registry/pods/team-0/"]);
}

#[test]
fn one_of_many_prefixes_is_named_only_if_it_stands_out() {
    let all = ("/app/#/key", "", 1000);
    assert_eq!(prefixes("", 9, &[all]), ["/app/"]);
    for flood in [("/app/17/#", "", 100), ("/app/17/%/#", "", 9000), ("/app/17/", "/app/170", 100)] {
        assert_eq!(prefixes("", 1, &[all, flood]), ["/app/17/"], "{flood:?}");
    }
}

#[test]
fn keys_without_slashes_have_prefixes_too() {
    let load = [("session:eu:#", "", 400), ("user#", "", 300), ("job-#", "", 200), ("leader", "", 100)];
    assert_eq!(prefixes("", 9, &load), ["session:eu:", "user", "job-", "leader"]);
}

#[test]
fn prefixes_name_their_tenant() {
    let load = [("tenant/blue:#", "", 400), ("tenant/red:job-#", "", 300), ("tenant/green:/pods/#", "", 200)];
    assert_eq!(prefixes("", 9, &load), ["tenant/blue:", "tenant/red:job-", "tenant/green:/pods/"]);
}
