//! Finds truncated files from a listing, without reading them and without a private key.

use daymark_admin::{Result, fail, require};
use prost::Message;

use super::catalog::{Catalog, Entry};
use super::place::Place;

/// A restore starts from an older full backup if later ones are lost, so this many have a record.
const FULL_BACKUPS_MAX: usize = 3;
/// A snapshot consists of whole sectors and a SHA-256.
const SECTOR_BYTES: u64 = 512;
const CHECKSUM_BYTES: u64 = 32;

/// The sizes with which the files of a series were stored. Each file of changes has those of the files before it.
///
/// Files of changes have only a sum, because thousands of them may follow a full backup. A listing may have more bytes
/// than were recorded, if a response was lost or two runs have written at once, but never fewer.
#[derive(Clone, PartialEq, Message)]
pub struct Sizes {
    /// The oldest first.
    #[prost(message, repeated, tag = "1")]
    chains: Vec<Chain>,
}

/// A full backup, and the files that add revisions to it.
#[derive(Copy, Clone, PartialEq, Message)]
struct Chain {
    /// The time and the revision in the name of the full backup.
    #[prost(int64, tag = "1")]
    full_millis: i64,
    #[prost(int64, tag = "2")]
    full_revision: i64,
    /// 0 while it is under way, and if no run has noted its end.
    #[prost(uint64, tag = "3")]
    full_bytes: u64,
    #[prost(uint64, tag = "4")]
    changes_bytes: u64,
}

impl Chain {
    fn is_of(&self, full: &Entry) -> bool {
        self.full_millis == full.time.0 && self.full_revision == full.revision()
    }
}

impl Sizes {
    /// Notes a full backup that begins, with 0 bytes, or that is complete.
    pub(crate) fn add_full(&mut self, full: &Entry) {
        self.change(full, |chain| chain.full_bytes = full.bytes);
        if full.bytes > 0 {
            self.chains.drain(..self.chains.len().saturating_sub(FULL_BACKUPS_MAX));
        }
    }

    /// Forgets a full backup that has failed.
    pub(crate) fn remove_full(&mut self, full: &Entry) {
        self.chains.retain(|chain| !chain.is_of(full));
    }

    /// Notes a file of changes.
    pub(crate) fn add_changes(&mut self, file: &Entry) {
        for chain in self.chains.iter_mut().filter(|chain| file.adds_to(chain.full_revision)) {
            chain.changes_bytes = chain.changes_bytes.saturating_add(file.bytes);
        }
    }

    /// Takes in a listing of `series`. It may have files that were not noted, such as those of version 0.6.0, whose
    /// bytes would hide a truncation.
    pub(crate) fn note_files(&mut self, catalog: &Catalog, series: u32, under_way: Option<&Entry>) {
        let listed = catalog.full_backups(series);
        self.chains.retain(|chain| listed.iter().chain(under_way).any(|full| chain.is_of(full)));
        for full in &listed[listed.len().saturating_sub(FULL_BACKUPS_MAX)..] {
            self.change(full, |chain| chain.changes_bytes = chain.changes_bytes.max(changes_bytes(catalog, full)));
        }
    }

    /// Fails with the kind `Corrupt` if `full`, or a file that adds revisions to it, is truncated.
    pub(crate) fn check(&self, place: &Place, catalog: &Catalog, full: &Entry) -> Result<()> {
        if let Some(file) = catalog.empty_file(full) {
            fail!(Corrupt, "{} is damaged: it is empty", file.name());
        }
        let chain = self.chains.iter().find(|chain| chain.is_of(full)).copied().unwrap_or_default();
        let is_whole = match chain.full_bytes {
            0 => place.envelope(full)?.map_or(full.bytes, |it| it.content_bytes) % SECTOR_BYTES == CHECKSUM_BYTES,
            bytes => full.bytes >= bytes,
        };
        require!(is_whole, Corrupt, "{} is damaged: it is truncated", full.name());
        require!(
            changes_bytes(catalog, full) >= chain.changes_bytes,
            Corrupt,
            "a file of changes after {} is damaged: it is truncated; daymark backup verify names it",
            full.name()
        );
        Ok(())
    }

    fn change(&mut self, full: &Entry, change: impl FnOnce(&mut Chain)) {
        let index = self.chains.iter().position(|chain| chain.is_of(full)).unwrap_or_else(|| {
            let index =
                self.chains.partition_point(|it| (it.full_revision, it.full_millis) < (full.revision(), full.time.0));
            self.chains
                .insert(index, Chain { full_millis: full.time.0, full_revision: full.revision(), ..Chain::default() });
            index
        });
        change(&mut self.chains[index]);
    }
}

fn changes_bytes(catalog: &Catalog, full: &Entry) -> u64 {
    catalog.series(full.series).filter(|file| file.adds_to(full.revision())).map(|file| file.bytes).sum()
}
