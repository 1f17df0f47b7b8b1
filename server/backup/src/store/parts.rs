//! Chooses the sizes of the parts in which a file is uploaded to an object store.

use daymark_admin::{Result, require};

/// Files are sent and received in parts of this size, so a failure repeats only one part. S3 demands at least 5 MiB.
pub const PART_BYTES: u64 = 8 << 20;
/// One part is in memory. With this size a file can have nearly the 5 TiB that stores allow. Azure takes parts of up to
/// 4,000 MiB, and the others of up to 5 GiB.
const PART_BYTES_MAX: u64 = 512 << 20;
/// The limit of S3 and Google. Azure allows more.
const PARTS_MAX: u64 = 10_000;
/// The announced size may take this many parts. The others are for a file that turns out larger.
const PARTS_PLANNED: u64 = 5_000;
/// Beyond the announced size, the size of parts doubles after this many.
const PARTS_PER_DOUBLING: u64 = 500;

/// The sizes of the parts of one upload.
///
/// Some stores, such as Cloudflare R2, demand that all parts but the last are equal. So the size follows from what the
/// writer announces before the first part, and grows only once the file is larger than that. A file of 1 TiB fits,
/// whatever was announced.
pub struct PartSizes {
    /// `PART_BYTES <= next_bytes <= PART_BYTES_MAX`.
    next_bytes: u64,
    announced_bytes: u64,
    sent_bytes: u64,
    /// `sent_parts < PARTS_MAX`, so that the last part has a number.
    sent_parts: u64,
}

impl PartSizes {
    pub fn new() -> Self {
        Self { next_bytes: PART_BYTES, announced_bytes: 0, sent_bytes: 0, sent_parts: 0 }
    }

    /// Notes how many bytes the writer expects beyond the parts that were sent. Its first numbers may be estimates.
    pub fn announce(&mut self, unsent_bytes: u64) {
        if self.sent_parts == 0 {
            self.announced_bytes = self.announced_bytes.max(unsent_bytes);
            self.next_bytes = self.announced_bytes.div_ceil(PARTS_PLANNED).clamp(PART_BYTES, PART_BYTES_MAX);
        }
    }

    /// The size of the next part, unless that is the last one.
    pub fn next_bytes(&self) -> usize {
        self.next_bytes as usize
    }

    /// Counts a part of [`PartSizes::next_bytes`] that is not the last one. Fails if no further part is allowed.
    pub fn advance(&mut self) -> Result<()> {
        let (parts, bytes) = (self.sent_parts + 1, self.sent_bytes + self.next_bytes);
        require!(
            parts < PARTS_MAX,
            FailedPrecondition,
            "the file has more than {bytes} bytes, too many for a bucket: use a directory"
        );
        (self.sent_parts, self.sent_bytes) = (parts, bytes);
        if parts.is_multiple_of(PARTS_PER_DOUBLING) && bytes > self.announced_bytes {
            self.next_bytes = PART_BYTES_MAX.min(2 * self.next_bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parts of a file, for which these sizes are announced at first.
    fn parts(announced: &[u64], mut left: u64) -> Result<Vec<u64>> {
        let (mut sizes, mut parts) = (PartSizes::new(), Vec::new());
        announced.iter().for_each(|bytes| sizes.announce(*bytes));
        while left > sizes.next_bytes() as u64 {
            parts.push(sizes.next_bytes() as u64);
            left -= sizes.next_bytes() as u64;
            sizes.advance()?;
            sizes.announce(left);
        }
        parts.push(left);
        assert!(parts.len() <= 10_000 && parts.iter().all(|bytes| *bytes <= 512 << 20), "{announced:?}");
        Ok(parts)
    }

    #[test]
    fn a_file_of_the_announced_size_has_equal_parts() {
        for bytes in [20 << 20, 4_000 << 20, 40_000 << 20, 100_000_000_001, 1 << 40, 4 << 40] {
            // The checksum of a snapshot is not announced.
            let parts = parts(&[4_134, bytes], bytes + 32).expect("it fits");
            let (last, others) = parts.split_last().expect("a part");
            assert!(others.iter().all(|part| *part == others[0] && part >= last), "{bytes}");
            assert!(others[0] <= PART_BYTES.max(bytes / 4_000), "{bytes} need little memory");
        }
    }

    #[test]
    fn a_tebibyte_fits_whatever_was_announced() {
        for announced in (0..2_000).map(|gib| gib << 30).chain([4_134, 40_000 << 20, u64::MAX]) {
            assert_eq!(parts(&[announced], 1 << 40).expect("it fits").iter().sum::<u64>(), 1 << 40);
        }
        assert!(parts(&[6 << 40], 6 << 40).expect_err("too large").to_string().contains("use a directory"));
    }
}
