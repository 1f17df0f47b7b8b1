//! Faults of one machine that leave it running: slow, lossy or narrow links, pauses, a slow disk, a dead connection.
//! Each is drawn from a range, so that no timeout has a gap beside it that the tests miss.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use crate::net::{LinkFault, Net};
use crate::node::Node;

/// What is wrong with a machine.
#[derive(Clone, Copy, Debug)]
pub enum Sickness {
    Link(Direction, LinkFault),
    /// Its process stands still for the first time, runs for the second, and so on.
    Pauses(Duration, Duration),
    /// Each sync takes so much longer.
    Disk(Duration),
    /// A firewall has forgotten one of its connections. The number chooses it.
    DeadConnection(usize),
}

/// Which of a machine's packets are affected.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Direction {
    Out,
    In,
    Both,
}

/// A number of which each order of magnitude in `range` is as likely.
fn between(random: &mut StdRng, range: Range<f64>) -> f64 {
    random.random_range(range.start.ln()..range.end.ln()).exp()
}

fn secs(random: &mut StdRng, range: Range<f64>) -> Duration {
    Duration::from_secs_f64(between(random, range))
}

impl Sickness {
    pub fn draw(random: &mut StdRng) -> Self {
        let mut fault = LinkFault::default();
        // A link often has two faults at once.
        for _ in 0..random.random_range(1..=2) {
            match random.random_range(0..5) {
                0 => fault.delay = secs(random, 0.01..2.0),
                1 => fault.jitter = secs(random, 0.01..2.0),
                2 => fault.loss = between(random, 0.01..0.8),
                3 => fault.bytes_per_second = Some(between(random, 1e4..1e7) as u32),
                _ => fault.packet_bytes_max = Some(between(random, 500.0..9000.0) as usize),
            }
        }
        match random.random_range(0..10) {
            0 | 1 => Self::Pauses(secs(random, 0.05..3.0), secs(random, 0.02..1.0)),
            2 => Self::Disk(secs(random, 0.02..5.0)),
            3 => Self::DeadConnection(random.random_range(0..1000)),
            _ => Self::Link(*[Direction::Out, Direction::In, Direction::Both].choose(random).expect("three"), fault),
        }
    }

    /// Makes `node` sick for `time`. `others` are the other members.
    pub async fn strike(self, net: Net, node: Rc<Node>, others: Vec<u64>, time: Duration) {
        match self {
            Self::Link(direction, fault) => {
                let outwards = others.iter().map(|other| (node.id, *other)).filter(|_| direction != Direction::In);
                let inwards = others.iter().map(|other| (*other, node.id)).filter(|_| direction != Direction::Out);
                let links: Vec<_> = outwards.chain(inwards).collect();
                links.iter().for_each(|(from, to)| net.spoil(*from, *to, fault));
                sleep(time).await;
                links.iter().for_each(|(from, to)| net.spoil(*from, *to, LinkFault::default()));
            }
            Self::Pauses(stopped, running) => {
                for _ in 0..time.div_duration_f64(stopped + running).ceil() as u32 {
                    node.pause(true);
                    sleep(stopped).await;
                    node.pause(false);
                    sleep(running).await;
                }
            }
            Self::Disk(slowness) => {
                node.slow_disk(slowness);
                sleep(time).await;
                node.slow_disk(Duration::ZERO);
            }
            Self::DeadConnection(choice) => {
                net.forget_connection(|ends, _| ends.contains(&node.id), choice);
                sleep(time).await;
            }
        }
    }
}
