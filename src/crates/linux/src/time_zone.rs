//! Reads the local time zone through the C library, which honours `TZ` and /etc/localtime.

use arctic_core::model::UnixTime;
use std::{ffi::CStr, mem::MaybeUninit};

/// Returns how many seconds local time is ahead of UTC at `time`, and the zone's abbreviation then.
pub fn local_offset(time: UnixTime) -> Option<(i64, String)> {
    let (seconds, mut fields) = (time.as_secs() as _, MaybeUninit::<libc::tm>::zeroed());
    // SAFETY: both pointers are valid for the call. On success the fields are filled in, and `tm_zone` is null or points to a
    // string that the C library keeps.
    unsafe {
        let fields = libc::localtime_r(&seconds, fields.as_mut_ptr()).as_ref()?;
        let name =
            (!fields.tm_zone.is_null()).then(|| CStr::from_ptr(fields.tm_zone).to_string_lossy().into_owned())?;
        Some((fields.tm_gmtoff as _, name))
    }
}
