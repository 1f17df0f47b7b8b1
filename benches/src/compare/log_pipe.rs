//! A pipe between a member and its log file, as a container runtime has one. Its reader can be made to stop.

use std::{
    fs::File,
    io::{self, PipeReader, PipeWriter, Read, Write},
    sync::{Arc, Mutex, MutexGuard},
    thread,
};

/// More than a pipe holds, which is 16 pages, together with the one chunk that the reader has already taken.
const FILLER_BYTES: usize = 2 << 20;
const CHUNK_BYTES: usize = 4096;

pub struct LogPipe {
    writer: PipeWriter,
    /// The reader takes this after each chunk.
    gate: Arc<Mutex<()>>,
}

impl LogPipe {
    /// Copies the pipe to `file` in the background, until all writers are closed.
    pub fn to(file: File) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let pipe = Self { writer, gate: Arc::default() };
        let gate = pipe.gate.clone();
        thread::Builder::new().name("log".to_owned()).spawn(move || copy(reader, file, &gate))?;
        Ok(pipe)
    }

    pub fn writer(&self) -> io::Result<PipeWriter> {
        self.writer.try_clone()
    }

    /// Stops reading until the result is dropped. The pipe is filled with zeros, as earlier lines would have filled it, so
    /// that the fault does not depend on how much a store logs.
    pub fn block(&self) -> io::Result<MutexGuard<'_, ()>> {
        let blocked = self.gate.lock().expect("the reader does not panic");
        let mut writer = self.writer()?;
        thread::Builder::new().name("log filler".to_owned()).spawn(move || writer.write_all(&vec![0; FILLER_BYTES]))?;
        Ok(blocked)
    }
}

fn copy(mut reader: PipeReader, mut file: File, gate: &Mutex<()>) -> io::Result<()> {
    let mut chunk = [0; CHUNK_BYTES];
    while let bytes @ 1.. = reader.read(&mut chunk)? {
        drop(gate.lock());
        let text: Vec<_> = chunk[..bytes].iter().copied().filter(|byte| *byte != 0).collect();
        file.write_all(&text)?;
    }
    Ok(())
}
