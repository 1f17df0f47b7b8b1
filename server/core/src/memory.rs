//! Divides the memory of the machine, or of the container, among the queues and batches that grow with the load. Each of
//! them is a [`Use`] and takes its bound from the table in this file. The shares of the caches and of responses are in
//! [`limits`](crate::limits).

use std::sync::LazyLock;

use crate::machine;

/// Something that takes more memory under load.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Use {
    /// Requests that are still arriving, or that wait for one of the next two.
    PartialRequests,
    /// Requests of up to 64 KiB, from their complete arrival until they are answered.
    MediumRequests,
    /// Larger requests, from their first bytes until they are answered.
    LargeRequests,
    /// Large messages that were decompressed.
    InflatedRequests,
    /// Requests on streams that no service has read yet.
    UnreadRequests,
    /// The state of streaming calls.
    Streams,
    /// Writes that wait to be proposed. This includes the medium and large requests, so those are slowed down before
    /// any is refused here.
    WaitingWrites,
    /// Each of Raft's two queues: to the log, and to apply.
    RaftQueue,
    /// One write batch. It is copied twice, and each of three memtables may exceed its size by one.
    WriteBatch,
    /// The previous values that apply reads for the events of one write batch.
    PreviousValues,
    /// Large replies to writes, until a net thread takes them.
    WriteReplies,
    /// Events that wait for the net threads. The tenants together have as much again.
    AppliedEvents,
    /// Encoded events that wait for their clients.
    UnreadEvents,
    /// The same in a proxy, which has no caches.
    ProxyBacklog,
    /// Events that were read from history by key.
    HistoryChunk,
    /// The previous values of large revisions, from their read until the watchers have received them.
    LargeRevisions,
    /// Watchers. Most take a fifth of what they are counted as.
    Watchers,
    /// Candidates for locks and elections that are being withdrawn.
    Withdrawals,
    /// The keys that one snapshot sorts in memory.
    SnapshotSort,
}

impl Use {
    /// The number by which the memory is divided, and the MiB beyond which one thread gains nothing.
    const fn share(self) -> (u64, u64) {
        match self {
            Self::PartialRequests => (8, 128),
            Self::MediumRequests | Self::LargeRequests | Self::InflatedRequests => (24, 64),
            Self::UnreadRequests => (16, 64),
            Self::Streams => (4, 640),
            Self::WaitingWrites => (8, 192),
            Self::RaftQueue => (16, 64),
            Self::WriteBatch | Self::PreviousValues => (128, 8),
            Self::WriteReplies => (8, 256),
            Self::AppliedEvents => (32, 32),
            Self::UnreadEvents => (16, 64),
            Self::ProxyBacklog => (2, 512),
            Self::HistoryChunk => (64, 16),
            Self::LargeRevisions => (4, 8192),
            Self::Watchers => (3, 65_536),
            Self::Withdrawals => (64, 32),
            Self::SnapshotSort => (32, 32),
        }
    }

    /// The bound of something that a process has once.
    pub fn bytes(self) -> usize {
        self.bytes_of_threads(1)
    }

    /// The bound of something that so many net threads share.
    pub fn bytes_of_threads(self, threads: usize) -> usize {
        static MACHINE_BYTES: LazyLock<u64> = LazyLock::new(machine::memory_bytes);
        self.bytes_on(*MACHINE_BYTES, threads)
    }

    /// The bound of something that each of so many net threads has.
    pub fn bytes_per_thread(self, threads: usize) -> usize {
        self.bytes_of_threads(threads) / threads.max(1)
    }

    fn bytes_on(self, machine_bytes: u64, threads: usize) -> usize {
        let (divisor, mebibytes_max) = self.share();
        (machine_bytes / divisor).min((mebibytes_max << 20) * threads.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits;

    #[test]
    fn a_stalled_write_path_fits_with_any_number_of_threads() {
        for machine in [192, 256, 512, 2048, 1 << 20].map(|mebibytes: u64| mebibytes << 20) {
            for threads in [1, 4, limits::NET_THREADS_MAX] {
                let sum = |uses: &[Use]| uses.iter().map(|it| it.bytes_on(machine, threads) as u64).sum::<u64>();
                assert!(sum(&[Use::MediumRequests, Use::LargeRequests]) < sum(&[Use::WaitingWrites]));
                let writes = sum(&[Use::PartialRequests, Use::WaitingWrites, Use::RaftQueue, Use::RaftQueue]);
                let events = sum(&[Use::WriteBatch, Use::PreviousValues, Use::AppliedEvents, Use::UnreadEvents]);
                assert!(limits::memory_budget(0, machine) + writes + events <= machine, "{machine}, {threads}");
            }
        }
    }
}
