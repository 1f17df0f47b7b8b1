//! The records of the fleet directory: JSON values under a few keys of an ordinary cluster. `docs/formats/fleet.md`
//! describes them. Readers ignore fields that they do not know.
//!
//! ```text
//! /daymark/fleet/cells/NAME     -> Cell
//! /daymark/fleet/tenants/NAME   -> Tenant
//! /daymark/fleet/clients/NAME   -> the name of the tenant with this client name
//! /daymark/fleet/parts/NAME     -> the name of the tenant with this part
//! /daymark/fleet/used/KIND/NAME -> the last revision that a name has shown before it was given up
//! ```

use serde::{Deserialize, Serialize};

/// All keys of the directory begin with this.
pub const ROOT: &str = "/daymark/fleet/";
pub const CELLS: &str = "/daymark/fleet/cells/";
pub const TENANTS: &str = "/daymark/fleet/tenants/";
pub const CLIENTS: &str = "/daymark/fleet/clients/";
pub const PARTS: &str = "/daymark/fleet/parts/";
pub const USED: &str = "/daymark/fleet/used/";

/// A place remembers so many earlier cells, for restores.
const STAYS_MAX: usize = 64;

/// One cluster of the fleet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cell {
    /// Client URLs of its members or replicas.
    pub endpoints: Vec<String>,
    /// Tenants are placed, drained and balanced within a pool.
    pub pool: String,
    /// Whether it gets no further tenants.
    pub closed: bool,
    pub cluster_id: u64,
    /// Whether it may get tenants although its authentication is off.
    pub allow_unprotected: bool,
}

/// One tenant of the fleet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tenant {
    /// Copies of its settings: what a proxy needs before it asks a cell.
    pub client_names: Vec<String>,
    pub max_connections: i64,
    /// Where all keys are that no part has.
    pub home: Place,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<Part>,
    /// Whether the move or split that is under way must not switch any more.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub canceled: bool,
}

/// A resource that was split off a tenant. In its cell it is a tenant of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Part {
    pub name: String,
    /// See [`daymark_core::parts`].
    pub prefix: String,
    pub stage: Stage,
    /// When it left its home, in seconds since 1970; 0 if that is unknown.
    pub since: i64,
    pub place: Place,
}

/// How far a split has got.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// Only the home's cell knows whether the keys have left.
    Splitting,
    /// They have left, and the home still has a copy.
    Purging,
    #[default]
    Done,
}

/// Where a home or a part is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Place {
    /// Empty if no cell of the fleet has it.
    pub cell: String,
    /// The cluster id in its headers. A move keeps it, and a restore changes it. 0 until the tenant is created.
    pub store: u64,
    /// The cell to which a move leads. It is written before the freeze, so proxies follow without the directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The cell that still has what the last move has left behind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left: Option<String>,
    /// Its earlier cells, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stays: Vec<Stay>,
}

/// An earlier cell of a tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stay {
    pub cell: String,
    /// When it left, in seconds since 1970.
    pub until: i64,
}

impl Place {
    /// Records that it has left for `cell` at the time `unix_secs`.
    pub fn go_to(&mut self, cell: &str, unix_secs: i64) {
        let earlier = std::mem::replace(&mut self.cell, cell.to_owned());
        self.stays.extend((!earlier.is_empty()).then_some(Stay { cell: earlier, until: unix_secs }));
        self.stays.drain(..self.stays.len().saturating_sub(STAYS_MAX));
        self.next = None;
    }

    /// The cell in which it was at a time.
    pub fn cell_at(&self, unix_secs: i64) -> &str {
        self.stays.iter().find(|stay| unix_secs < stay.until).map_or(&self.cell, |stay| &stay.cell)
    }

    /// The cells that have, or may have, some of its data.
    pub fn cells(&self) -> impl Iterator<Item = &String> {
        [&self.cell].into_iter().chain(&self.next).chain(&self.left).filter(|cell| !cell.is_empty())
    }
}

impl Tenant {
    /// The home and the parts, each with its name in its cell. `name` is that of the tenant.
    pub fn places<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a Place)> {
        [(name, &self.home)].into_iter().chain(self.parts.iter().map(|part| (part.name.as_str(), &part.place)))
    }

    /// The part with this name.
    pub fn part(&self, name: &str) -> Option<&Part> {
        self.parts.iter().find(|part| part.name == name)
    }

    /// The place of the part with this name, or else of the home.
    pub fn place(&self, name: &str) -> &Place {
        self.part(name).map_or(&self.home, |part| &part.place)
    }

    /// As [`Tenant::place`], to change it.
    pub fn place_mut(&mut self, name: &str) -> &mut Place {
        self.parts.iter_mut().find(|part| part.name == name).map_or(&mut self.home, |part| &mut part.place)
    }

    /// Adds the routes of the `earlier` record that this one lacks, because its directory is being rebuilt. If that
    /// `was_restored`, the earlier routes may also be the later ones.
    pub(crate) fn keep_routes_of(&mut self, earlier: &Self, was_restored: bool) {
        let is_unknown = |place: &Place| place.cell.is_empty() && place.stays.is_empty();
        if is_unknown(&self.home) {
            (self.client_names, self.max_connections) = (earlier.client_names.clone(), earlier.max_connections);
        }
        if is_unknown(&self.home) || (was_restored && self.home.store == earlier.home.store) {
            let missing: Vec<_> = earlier.parts.iter().filter(|it| self.part(&it.name).is_none()).cloned().collect();
            self.parts.extend(missing);
        }
        let parts = self.parts.iter_mut().filter_map(|it| Some((&mut it.place, &earlier.part(&it.name)?.place)));
        for (place, earlier) in parts.chain([(&mut self.home, &earlier.home)]) {
            if is_unknown(place) {
                place.clone_from(earlier);
            } else if was_restored && place.store == earlier.store && place.cell != earlier.cell {
                place.next = Some(earlier.cell.clone());
            }
        }
    }

    /// Whether a move or a split may switch at any moment.
    pub fn is_changing(&self) -> bool {
        self.places("").any(|(_, place)| place.next.is_some())
            || self.parts.iter().any(|part| part.stage == Stage::Splitting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_knows_where_it_was() {
        let mut place = Place::default();
        [("a", 1), ("b", 10), ("a", 20)].into_iter().for_each(|(cell, at)| place.go_to(cell, at));
        assert_eq!([0, 9, 10, 19, 20].map(|at| place.cell_at(at)), ["a", "a", "b", "b", "a"]);
    }

    #[test]
    fn the_documented_form_is_read() {
        let text = r#"{"home":{"cell":"c1","store":7,"next":"c2"},"later":1,
            "parts":[{"name":"big.pods","prefix":"/registry/pods","stage":"purging","place":{"cell":"c3"}}]}"#;
        let tenant: Tenant = serde_json::from_str(text).expect("a record");
        assert_eq!((tenant.place("big").store, tenant.place("big.pods").cell.as_str()), (7, "c3"));
        assert!(tenant.is_changing() && tenant.parts[0].stage == Stage::Purging);
    }
}
