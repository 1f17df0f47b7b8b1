//! Chooses the cells for new tenants, for a drain and for a balance. It only calculates.
//!
//! A cell is as full as the greatest of its three shares of its pool: of tenants, of bytes and of requests. Bytes and
//! requests count only once a pool has enough of them to matter, or one small, busy tenant would decide everything.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};

/// For each cell of a pool, its totals count as at least so many bytes, and requests a second.
const BYTES_MIN: f64 = (256 << 20) as f64;
const REQUESTS_MIN: f64 = 500.0;
/// A pool is balanced if no cell is fuller than this many times the emptiest.
const SPREAD_MAX: f64 = 1.1;

/// What a tenant or a cell takes.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct Load {
    pub tenants: f64,
    pub bytes: f64,
    pub requests_per_second: f64,
}

impl Load {
    /// A new tenant.
    pub const EMPTY_TENANT: Self = Self { tenants: 1.0, bytes: 0.0, requests_per_second: 0.0 };

    fn with(self, other: Self, combine: fn(f64, f64) -> f64) -> Self {
        Self {
            tenants: combine(self.tenants, other.tenants),
            bytes: combine(self.bytes, other.bytes),
            requests_per_second: combine(self.requests_per_second, other.requests_per_second),
        }
    }

    /// The greatest of its shares of `total`.
    fn share_of(self, total: Self) -> f64 {
        let shares = self.with(total, |own, total| own / total);
        shares.tenants.max(shares.bytes).max(shares.requests_per_second)
    }
}

impl Add for Load {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.with(other, f64::add)
    }
}

impl Sub for Load {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.with(other, f64::sub)
    }
}

/// One move of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub tenant: String,
    pub from: String,
    pub to: String,
}

/// The open cells of one pool, by name.
#[derive(Clone, Debug, Default)]
pub struct Pool(pub BTreeMap<String, Load>);

impl Pool {
    fn total(&self) -> Load {
        let cells = self.0.len() as f64;
        let least = Load { tenants: 1.0, bytes: cells * BYTES_MIN, requests_per_second: cells * REQUESTS_MIN };
        self.0.values().fold(Load::default(), |sum, load| sum + *load).with(least, f64::max)
    }

    /// The cells, the emptiest first, each with its share.
    fn by_fullness(&self) -> Vec<(String, f64)> {
        let total = self.total();
        let mut cells: Vec<_> = self.0.iter().map(|(name, load)| (name.clone(), load.share_of(total))).collect();
        cells.sort_by(|one, other| {
            one.1.total_cmp(&other.1).then(self.0[&one.0].tenants.total_cmp(&self.0[&other.0].tenants))
        });
        cells
    }

    /// Puts a tenant with `load` into the emptiest cell, and returns that cell. `None` if the pool has none.
    pub fn place(&mut self, load: Load) -> Option<String> {
        let (name, _) = self.by_fullness().into_iter().next()?;
        self.0.entry(name.clone()).and_modify(|cell| *cell = *cell + load);
        Some(name)
    }

    /// The moves that even the pool out. `movable` has the tenants of each cell that may move; each moves at most once.
    pub fn balance(&mut self, mut movable: BTreeMap<String, Vec<(String, Load)>>) -> Vec<Move> {
        let (total, mut moves) = (self.total(), Vec::new());
        // Less than half a tenant is not worth a move. A cell that one large tenant fills thus keeps its small ones.
        let gain_min = 0.5 / total.tenants;
        'moves: loop {
            let cells = self.by_fullness();
            let Some((to, least)) = cells.first() else { return moves };
            for (from, share) in cells.iter().rev().take_while(|(_, share)| *share > SPREAD_MAX * least) {
                let after = |load: Load| (self.0[from] - load).share_of(total).max((self.0[to] + load).share_of(total));
                let Some(tenants) = movable.get_mut(from) else { continue };
                let choices = tenants.iter().map(|(_, load)| (after(*load), load.bytes)).enumerate();
                let best =
                    choices.min_by(|(_, one), (_, other)| one.0.total_cmp(&other.0).then(one.1.total_cmp(&other.1)));
                if let Some((at, _)) = best.filter(|(_, (after, _))| *after <= share - gain_min) {
                    let (tenant, load) = tenants.swap_remove(at);
                    self.0.entry(from.clone()).and_modify(|cell| *cell = *cell - load);
                    self.0.entry(to.clone()).and_modify(|cell| *cell = *cell + load);
                    moves.push(Move { tenant, from: from.clone(), to: to.clone() });
                    continue 'moves;
                }
            }
            return moves;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: f64 = (1 << 30) as f64;

    /// Balances cells whose tenants have these sizes. Returns the number of moves, and the tenants of each cell then.
    fn balanced(cells: &[Vec<f64>]) -> (usize, Vec<f64>) {
        let load = |bytes: &f64| Load { bytes: *bytes, ..Load::EMPTY_TENANT };
        let named = || cells.iter().enumerate().map(|(at, sizes)| (at.to_string(), sizes.iter().map(load)));
        let mut pool = Pool(named().map(|(name, loads)| (name, loads.fold(Load::default(), Add::add))).collect());
        let movable = named().map(|(name, loads)| (name, loads.map(|load| (String::new(), load)).collect()));
        (pool.balance(movable.collect()).len(), pool.0.values().map(|load| load.tenants).collect())
    }

    #[test]
    fn new_tenants_avoid_a_cell_that_is_full_in_any_way() {
        let cell = |bytes, requests_per_second| Load { tenants: 1.0, bytes, requests_per_second };
        let cells =
            [("big", cell(50.0 * GIB, 0.0)), ("busy", cell(0.0, 9e4)), ("a", cell(1e6, 20.0)), ("b", cell(0.0, 0.0))];
        let mut pool = Pool(cells.map(|(name, load)| (name.to_owned(), load)).into());
        (0..100).for_each(|_| drop(pool.place(Load::EMPTY_TENANT)));
        assert_eq!(Vec::from_iter(pool.0.values().map(|load| load.tenants)), [51.0, 51.0, 1.0, 1.0]);
        assert_eq!(Pool::default().place(Load::EMPTY_TENANT), None);
    }

    #[test]
    fn a_balance_makes_only_moves_that_help() {
        assert_eq!(balanced(&[vec![1e6; 12], vec![], vec![]]), (8, vec![4.0; 3]));
        assert_eq!(balanced(&[vec![1e6; 3], vec![1e6; 2]]).0, 0);
        assert_eq!(balanced(&[vec![1e6; 105], vec![1e6; 100]]).0, 0);
        // One move evens out the bytes, and another one the tenants again.
        assert_eq!(balanced(&[vec![GIB, GIB, 1e6], vec![1e6; 3]]), (2, vec![3.0; 2]));
        assert_eq!(balanced(&[vec![50.0 * GIB, 1e6, 1e6], vec![1e6; 3]]).0, 0);
    }
}
