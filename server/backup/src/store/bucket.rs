//! The files of `daymark backup` in an object store, through the crate `object_store`.
//!
//! A [`Bucket`] lists, reads, writes and deletes the objects ("files") below one prefix. Its methods block, and retry a
//! request a few times if the store or the network fails temporarily.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::{fmt, io};

use bytes::{Buf, Bytes};
use daymark_admin::snapshot::PieceWriter;
use daymark_admin::{Error, ErrorKind, Result, fail, require};
use futures_util::future::BoxFuture;
use http::StatusCode;
use object_store::path::Path;
use object_store::{CredentialProvider, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt};
use tokio::runtime::Handle;

use super::answer::{Failure, is_xml};
use super::parts::{PART_BYTES, PartSizes};
use crate::error::OfKind;

/// A download asks for this many parts at once, so that the network is busy while the reader works.
const PARTS_AHEAD: usize = 3;

/// The client of one bucket, whoever provides it.
#[derive(Clone)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    /// Makes the library fetch credentials, unless it has valid ones.
    log_in: Arc<dyn Fn() -> BoxFuture<'static, object_store::Result<()>> + Send + Sync>,
    /// The remedy if there are no credentials, or the store refuses them.
    advice: &'static str,
}

impl Store {
    /// `credentials` are those that `objects` uses. `advice` says what to do if they fail.
    pub fn new<T: Send + Sync + 'static>(
        objects: impl ObjectStore,
        credentials: Arc<dyn CredentialProvider<Credential = T>>,
        advice: &'static str,
    ) -> Self {
        let log_in = move || -> BoxFuture<'static, _> {
            let credentials = credentials.clone();
            Box::pin(async move { credentials.get_credential().await.map(drop) })
        };
        Self { objects: Arc::new(objects), log_in: Arc::new(log_in), advice }
    }

    /// Runs `request`. An error of the library repeats itself and names URLs, so the [`Failure`] behind it replaces it.
    async fn run<T>(self, request: impl Future<Output = object_store::Result<T>>) -> Result<T, Failure> {
        // Separately, because the library's error does not say that it was looking for credentials.
        if let Err(error) = (self.log_in)().await {
            let cause = Failure::behind(&error).map_or_else(|| error.to_string(), |failure| failure.cause.clone());
            let cause = format!("there are no credentials for the object store: {cause}");
            return Err(Failure { is_denied: true, ..Failure::lasting(cause, self.advice) });
        }
        request.await.map_err(|error| match Failure::behind(&error).cloned() {
            Some(failure) if failure.is_denied => Failure { remedy: self.advice, ..failure },
            Some(failure) => failure,
            None => Failure::lasting(
                format!("the answer of the object store cannot be used: {error}"),
                "check the endpoint and the store",
            ),
        })
    }
}

/// A client for the objects below one prefix of a bucket. The file names in its methods are relative to the prefix.
#[derive(Clone)]
pub struct Bucket {
    /// As in `s3://bucket/prefix/`.
    shown: String,
    prefix: Path,
    store: Store,
    runtime: Handle,
}

impl Bucket {
    /// Creates a client for `location`, which is `BUCKET/PREFIX`. `open` gets the name of the bucket. Requests will run
    /// on `runtime`. The client connects at its first request.
    pub fn open(
        scheme: &str,
        location: &str,
        runtime: &Handle,
        open: impl FnOnce(&str) -> Result<Store>,
    ) -> Result<Self> {
        let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
        require!(!name.is_empty(), InvalidArgument, "{scheme}://{location} names no bucket");
        // Some stores resolve dots when they write, but not when they list.
        let is_bad = |part: &str| matches!(part, "." | "..") || part.contains(|c: char| c.is_control() || !is_xml(c));
        if let Some(part) = location.split('/').find(|part| is_bad(part)) {
            fail!(
                InvalidArgument,
                "{scheme}://{location} has the part {part:?}, which object stores mistake: leave it out"
            );
        }
        let prefix: String = prefix.split('/').filter(|part| !part.is_empty()).map(|part| format!("{part}/")).collect();
        let shown = format!("{scheme}://{name}/{prefix}");
        Ok(Self {
            shown,
            prefix: Path::parse(prefix).of_kind(ErrorKind::InvalidArgument)?,
            store: open(name)?,
            runtime: runtime.clone(),
        })
    }

    /// Returns the name and the size in bytes of each file directly below the prefix.
    pub fn list(&self) -> Result<Vec<(String, u64)>> {
        let (objects, prefix) = (self.store.objects.clone(), self.prefix.clone());
        let listed = self.call(async move { objects.list_with_delimiter(Some(&prefix)).await })?;
        let file = |object: &object_store::ObjectMeta| {
            let name = object.location.prefix_match(&self.prefix)?.next()?;
            Some((name.as_ref().to_owned(), object.size))
        };
        Ok(listed.objects.iter().filter_map(file).collect())
    }

    /// The client for the prefix `name` below this one. `name` has only letters, digits and dashes.
    pub fn inner(&self, name: &str) -> Self {
        let prefix = self.prefix.parts().chain([name.into()]).collect();
        Self { shown: format!("{}{name}/", self.shown), prefix, ..self.clone() }
    }

    /// Returns the name of each prefix directly below this one.
    pub fn prefixes(&self) -> Result<Vec<String>> {
        let (objects, prefix) = (self.store.objects.clone(), self.prefix.clone());
        let listed = self.call(async move { objects.list_with_delimiter(Some(&prefix)).await })?;
        Ok(listed.common_prefixes.iter().filter_map(|prefix| Some(prefix.filename()?.to_owned())).collect())
    }

    /// A part of the file `name`, or less if the file ends before.
    pub fn read_range(&self, name: &str, range: std::ops::Range<u64>) -> Result<Bytes> {
        Ok(wait_for(self.fetch(&self.path(name)?, range))?.0)
    }

    /// Begins to download the file `name`.
    pub fn read(&self, name: &str) -> Result<Download<'_>> {
        let path = self.path(name)?;
        let (part, file_bytes) = wait_for(self.fetch(&path, 0..PART_BYTES))?;
        let requested_bytes = part.len() as u64;
        Ok(Download { bucket: self, path, file_bytes, requested_bytes, part, ahead: VecDeque::new() })
    }

    /// Uploads the file `name`. `fill` produces the content, and passes it piece by piece to the given `PieceWriter`.
    /// The file appears in the bucket only if `fill` succeeds.
    pub fn write(&self, name: &str, fill: impl FnOnce(&mut PieceWriter) -> Result<()>) -> Result<()> {
        let mut upload =
            Upload { bucket: self, path: self.path(name)?, parts: None, part: Vec::new(), sizes: PartSizes::new() };
        let filled = fill(&mut |piece, remaining| upload.add(piece, remaining).map_err(io::Error::other));
        filled.and_then(|()| upload.finish()).inspect_err(|_| {
            if let Some(parts) = upload.parts.take() {
                // The store charges for the parts of an open upload. The caller reports the first error.
                let _ = self.call(async move { parts.lock().await.abort().await });
            }
        })
    }

    /// Deletes a file, if it exists.
    pub fn delete(&self, name: &str) -> Result<()> {
        let (objects, path) = (self.store.objects.clone(), self.path(name)?);
        let deleted = self.call(async move {
            match objects.delete(&path).await {
                // Azure reports this within an answer that has succeeded.
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                deleted => deleted,
            }
        });
        Ok(deleted?)
    }

    fn path(&self, name: &str) -> Result<Path> {
        // `Path::join` would encode some characters a second time.
        Path::parse(format!("{}/{name}", self.prefix)).of_kind(ErrorKind::InvalidArgument)
    }

    fn call<T: Send + 'static>(
        &self,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<T, Failure> {
        wait_for(self.spawn(self.store.clone().run(request)))
    }

    /// Starts `task`. A blocking receive, unlike `block_on`, also works for a caller that is inside a future.
    fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> mpsc::Receiver<T> {
        let (sender, pending) = mpsc::channel();
        // The caller may have failed meanwhile.
        self.runtime.spawn(async move { drop(sender.send(task.await)) });
        pending
    }

    /// Asks for `range` of a file, or for as much of it as exists.
    fn fetch(&self, path: &Path, range: Range<u64>) -> PendingPart {
        let (store, objects, path) = (self.store.clone(), self.store.objects.clone(), path.clone());
        let is_first = range.start == 0;
        let request = async move {
            let answer = objects.get_opts(&path, GetOptions::new().with_range(Some(range))).await?;
            let (range, file_bytes) = (answer.range.clone(), answer.meta.size);
            Ok((answer.bytes().await?, range, file_bytes))
        };
        self.spawn(async move {
            match store.run(request).await {
                Ok((part, range, file_bytes)) if part.len() as u64 == range.end - range.start => Ok((part, file_bytes)),
                Ok(_) => Err(Failure::incomplete("the object store", "a part has another size than it names")),
                // An empty file has no range.
                Err(error) if is_first && error.status == Some(StatusCode::RANGE_NOT_SATISFIABLE) => {
                    Ok((Bytes::new(), 0))
                }
                Err(error) => Err(error),
            }
        })
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}

/// A part of a file that is on its way, and the size of that file.
type PendingPart = mpsc::Receiver<Result<(Bytes, u64), Failure>>;

fn wait_for<T>(pending: mpsc::Receiver<Result<T, Failure>>) -> Result<T, Failure> {
    pending.recv().map_err(|_| Failure::lasting("a task has panicked, or its runtime has ended".into(), "try again"))?
}

/// A file that is being read. All its errors have the kind [`io::ErrorKind::Other`].
pub struct Download<'a> {
    bucket: &'a Bucket,
    path: Path,
    file_bytes: u64,
    /// Where the last part of `ahead` ends; `requested_bytes <= file_bytes`.
    requested_bytes: u64,
    /// What is left of the current part.
    part: Bytes,
    ahead: VecDeque<PendingPart>,
}

impl io::BufRead for Download<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.ahead.len() < PARTS_AHEAD && self.requested_bytes < self.file_bytes {
            let range = self.requested_bytes..self.file_bytes.min(self.requested_bytes + PART_BYTES);
            self.requested_bytes = range.end;
            self.ahead.push_back(self.bucket.fetch(&self.path, range));
        }
        if self.part.is_empty()
            && let Some(next) = self.ahead.pop_front()
        {
            let (part, file_bytes) = wait_for(next).map_err(Error::from).map_err(io::Error::other)?;
            if file_bytes != self.file_bytes {
                return Err(io::Error::other("the file was replaced while it was read; try again"));
            }
            self.part = part;
        }
        Ok(&self.part)
    }

    fn consume(&mut self, amount: usize) {
        self.part.advance(amount);
    }
}

impl io::Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = io::BufRead::fill_buf(self)?.read(buffer)?;
        self.part.advance(count);
        Ok(count)
    }
}

/// A file that is being written. A small one takes a single request.
struct Upload<'a> {
    bucket: &'a Bucket,
    path: Path,
    /// The multipart upload, once it has begun. Each request on the runtime's thread borrows it.
    parts: Option<Arc<tokio::sync::Mutex<Box<dyn MultipartUpload>>>>,
    part: Vec<u8>,
    sizes: PartSizes,
}

impl Upload<'_> {
    fn add(&mut self, piece: &[u8], remaining: u64) -> Result<()> {
        self.part.extend_from_slice(piece);
        self.sizes.announce(remaining.saturating_add(self.part.len() as u64));
        while self.part.len() > self.sizes.next_bytes() {
            let rest = self.part.split_off(self.sizes.next_bytes());
            self.sizes.advance()?;
            let part = std::mem::replace(&mut self.part, rest);
            self.send_part(part)?;
        }
        Ok(())
    }

    fn send_part(&mut self, part: Vec<u8>) -> Result<()> {
        let parts = match self.parts.clone() {
            Some(parts) => parts,
            None => {
                let (objects, path) = (self.bucket.store.objects.clone(), self.path.clone());
                let begun = self.bucket.call(async move { objects.put_multipart(&path).await })?;
                self.parts.insert(Arc::new(begun.into())).clone()
            }
        };
        Ok(self.bucket.call(async move { parts.lock().await.put_part(part.into()).await })?)
    }

    fn finish(&mut self) -> Result<()> {
        let part = std::mem::take(&mut self.part);
        let Some(parts) = self.parts.clone() else {
            let (objects, path) = (self.bucket.store.objects.clone(), self.path.clone());
            return Ok(self.bucket.call(async move { objects.put(&path, part.into()).await.map(drop) })?);
        };
        self.send_part(part)?;
        Ok(self.bucket.call(async move { parts.lock().await.complete().await.map(drop) })?)
    }
}
