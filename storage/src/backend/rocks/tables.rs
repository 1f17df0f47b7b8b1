//! Checks every block of the table files of a checkpoint, also the filters, which no scan reads.

use std::ffi::{CStr, CString, c_char};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::errors::explain_text;
use crate::Result;
use crate::disk::{Disk, RealDisk};

unsafe extern "C" {
    fn daymark_verify_table(path: *const c_char, error: *mut c_char, error_bytes: usize) -> bool;
}

/// No table may come or go in `dir` meanwhile.
pub(super) fn verify(dir: &Path) -> Result<()> {
    let files = RealDisk::new().list(dir)?.into_iter().map(|name| dir.join(name));
    for table in files.filter(|path| path.extension().is_some_and(|extension| extension == "sst")) {
        let path =
            CString::new(table.as_os_str().as_bytes()).expect("the system has listed it, so it has no zero byte");
        let mut error = [0_u8; 8192];
        // SAFETY: `path` ends with a zero byte, and the function writes no more than the given length.
        if !unsafe { daymark_verify_table(path.as_ptr(), error.as_mut_ptr().cast(), error.len()) } {
            let message = CStr::from_bytes_until_nul(&error).unwrap_or_default();
            return Err(explain_text(dir, message.to_string_lossy().into_owned()));
        }
    }
    Ok(())
}
