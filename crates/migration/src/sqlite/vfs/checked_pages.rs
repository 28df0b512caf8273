//! Writes and verifies [page checksums](super::page_checksum) below a connection, by wrapping the methods
//! of its open files. Nothing here has an effect on a database without page checksums.
//!
//! Invariants:
//!
//! - SQLite's own view of the header decides whether a file has the reserved bytes. So a checksum never
//!   overwrites data, even if the header on the disk is corrupt or outdated. If another program takes those
//!   bytes away, the first page fails, and a connection that verifies its reads can write nothing.
//! - A page gets its checksum once, when it leaves SQLite's cache. A checkpoint copies it unchanged, and so
//!   never vouches for a page that the disk or another program has changed in the write-ahead log.
//! - Reads of the database and of the write-ahead log are verified alike.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CStr, c_int, c_void};
use std::ptr::NonNull;

use rusqlite::types::FromSql;
use rusqlite::{Connection, ffi};

use super::page_checksum::{self, CHECKSUM_AT, PAGE_BYTES, Page, RESERVED_BYTES};

const MAIN: &CStr = c"main";
/// The header of a frame in the write-ahead log. It begins with the number of the page that follows.
const FRAME_HEADER_BYTES: i64 = 24;
const WAL_HEADER_BYTES: i64 = 32;
/// The index of the write-ahead log is mapped in regions of this size. Each region begins with the page
/// numbers of its frames. In the first region, a header takes the place of the first numbers
/// (<https://sqlite.org/walformat.html>).
const REGION_BYTES: c_int = 32_768;
const NUMBERS_PER_REGION: i64 = 4096;
const NUMBERS_IN_HEADER: i64 = 34;
/// The file control operation that asks whether a file has a [`Wrapper`]. SQLite leaves the numbers above
/// 100 to applications.
const FCNTL_WRAPPER: c_int = 0x4173_7000;

thread_local! {
    static FAILED_PAGE: Cell<Option<u32>> = const { Cell::new(None) };
}

/// The number of the page whose wrong checksum made a statement fail on this thread since the last call.
pub fn take_failed_page() -> Option<u32> {
    FAILED_PAGE.take()
}

/// What a read does with a page whose checksum is wrong.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnMismatch {
    Ignore,
    /// The statement fails with `SQLITE_IOERR_DATA`.
    Fail,
    /// The page is used, and noted for [`take_mismatches`].
    Record,
}

/// The file and the byte offset at which a page begins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Database(i64),
    Wal(i64),
}

type ReservedBytes = [u8; RESERVED_BYTES];

/// Reserves the bytes for the checksums in an empty database, and starts [writing](write_checksums) them.
pub(crate) fn reserve(connection: &Connection) -> rusqlite::Result<()> {
    reserved_bytes(connection, MAIN, length(RESERVED_BYTES))?;
    write_checksums(connection)
}

/// Gives each page that `connection` writes a checksum. Call it again after a switch to WAL mode.
pub fn write_checksums(connection: &Connection) -> rusqlite::Result<()> {
    wrap_files(connection, MAIN).map(drop)
}

/// From this call on, verifies each page that `connection` reads from the database with the name `schema`.
/// Returns whether that database has page checksums. No transaction may be open.
pub fn verify_reads(
    connection: &Connection,
    schema: &CStr,
    on_mismatch: OnMismatch,
) -> rusqlite::Result<bool> {
    let Some(wrapper) = wrap_files(connection, schema)? else {
        return Ok(false);
    };
    wrapper.on_mismatch.set(on_mismatch);
    // Drops the pages that were cached without a check.
    connection.release_memory()?;
    Ok(true)
}

/// Takes the pages that [`OnMismatch::Record`] has noted. Each comes with the reserved bytes that would
/// make its checksum valid for the content that was read.
pub fn take_mismatches(connection: &Connection) -> BTreeMap<Place, ReservedBytes> {
    let file = file_of(connection, MAIN, ffi::SQLITE_FCNTL_FILE_POINTER).ok();
    // SAFETY: the file is of `connection`, which no other thread uses.
    let wrapper = file.and_then(|file| unsafe { find_wrapper(file) });
    wrapper.map_or_else(BTreeMap::new, |wrapper| wrapper.mismatches.take())
}

/// Gives a page a valid checksum, by storing one result of [`take_mismatches`] through a `writer` of the
/// same file. This changes only bytes that SQLite ignores, and keeps the checksum of a frame valid, so it
/// needs no lock. The transaction that has read the page must still be open, so that no other content can
/// take the page's place.
pub fn renew(writer: &Connection, place: Place, bytes: &ReservedBytes) -> rusqlite::Result<()> {
    let (which, at) = match place {
        Place::Database(at) => (ffi::SQLITE_FCNTL_FILE_POINTER, at),
        Place::Wal(at) => (ffi::SQLITE_FCNTL_JOURNAL_POINTER, at),
    };
    let file = file_of(writer, MAIN, which)?;
    // SAFETY: the file is of `writer`, which no other thread uses.
    result_of(unsafe {
        find_wrapper(file).map_or(ffi::SQLITE_CORRUPT, |wrapper| {
            wrapper.write(file, bytes, at + CHECKSUM_AT as i64)
        })
    })
}

/// Whether the database has page checksums, by the header that `connection` has read last.
pub fn are_kept(connection: &Connection, schema: &CStr) -> rusqlite::Result<bool> {
    Ok(
        pragma::<c_int>(connection, schema, "page_size")? == length(PAGE_BYTES)
            && reserved_bytes(connection, schema, -1)? == length(RESERVED_BYTES),
    )
}

fn pragma<T: FromSql>(connection: &Connection, schema: &CStr, name: &str) -> rusqlite::Result<T> {
    let sql = format!("PRAGMA {}.{name}", schema.to_string_lossy());
    connection.query_row(&sql, [], |row| row.get(0))
}

/// Wraps the database file and its write-ahead log. Returns the wrapper of the database; `None` if the
/// database has no page checksums.
fn wrap_files<'c>(
    connection: &'c Connection,
    schema: &CStr,
) -> rusqlite::Result<Option<&'c Wrapper>> {
    // Makes SQLite read the header, and open the write-ahead log.
    pragma::<c_int>(connection, schema, "schema_version")?;
    let file = file_of(connection, schema, ffi::SQLITE_FCNTL_FILE_POINTER)?;
    if !are_kept(connection, schema)? {
        // SAFETY: the file is of `connection`, which no other thread uses.
        if page_checksum::is_hidden_by_corruption(unsafe { first_page(file) }) {
            result_of(ffi::SQLITE_CORRUPT)?;
        }
        return Ok(None);
    }
    // SAFETY: as above. The file stays open while the connection has this database.
    let wrapper = unsafe {
        wrap(file, file, |methods| {
            methods.xRead = Some(read_page);
            methods.xWrite = Some(write_page);
            methods.xDeviceCharacteristics = Some(device_characteristics);
        })
    };
    if wrapper.is_some() && pragma::<String>(connection, schema, "journal_mode")? == "wal" {
        let wal = file_of(connection, schema, ffi::SQLITE_FCNTL_JOURNAL_POINTER)?;
        // SAFETY: as above. SQLite closes the write-ahead log before its database.
        unsafe {
            wrap(wal, file, |methods| {
                methods.xRead = Some(read_frame);
                methods.xWrite = Some(write_frame);
            });
        }
    }
    Ok(wrapper)
}

/// Returns the current number of reserved bytes. Unless `wanted` is negative, also asks SQLite to reserve
/// `wanted` bytes.
fn reserved_bytes(
    connection: &Connection,
    schema: &CStr,
    wanted: c_int,
) -> rusqlite::Result<c_int> {
    // SAFETY: this operation takes an integer.
    unsafe { control(connection, schema, ffi::SQLITE_FCNTL_RESERVE_BYTES, wanted) }
}

fn file_of(connection: &Connection, schema: &CStr, which: c_int) -> rusqlite::Result<File> {
    // SAFETY: both operations that find a file take a pointer.
    unsafe { control(connection, schema, which, std::ptr::null_mut()) }
}

/// # Safety
/// `T` is the type that SQLite expects for `operation`.
unsafe fn control<T>(
    connection: &Connection,
    schema: &CStr,
    operation: c_int,
    mut value: T,
) -> rusqlite::Result<T> {
    let argument = (&raw mut value).cast();
    // SAFETY: as above.
    result_of(unsafe {
        ffi::sqlite3_file_control(connection.handle(), schema.as_ptr(), operation, argument)
    })?;
    Ok(value)
}

fn result_of(code: c_int) -> rusqlite::Result<()> {
    if code == ffi::SQLITE_OK {
        return Ok(());
    }
    Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None))
}

fn length(bytes: usize) -> c_int {
    c_int::try_from(bytes).unwrap_or(c_int::MAX)
}

/// A file of a connection. Each unsafe function below requires that only this thread uses it.
type File = *mut ffi::sqlite3_file;

/// Replaces a file's table of methods until the file is closed, and holds the state of those methods.
#[repr(C)]
struct Wrapper {
    /// Comes first, so that the file's pointer to its methods points to the wrapper.
    methods: ffi::sqlite3_io_methods,
    original: &'static ffi::sqlite3_io_methods,
    /// The database file: this file itself, or the database to which this write-ahead log belongs. The
    /// database's wrapper verifies the pages of both files.
    database: File,
    on_mismatch: Cell<OnMismatch>,
    mismatches: RefCell<BTreeMap<Place, ReservedBytes>>,
    is_in_checkpoint: Cell<bool>,
    /// The offset of the frame whose header was written last.
    last_frame: Cell<i64>,
    /// The page that SQLite has written since that header, with the offset of the page's frame.
    last_page: RefCell<Option<(i64, Page)>>,
}

impl Wrapper {
    /// The wrapper of a file that has one.
    unsafe fn of<'f>(file: File) -> &'f Self {
        // SAFETY: see `methods`.
        unsafe { &*(*file).pMethods.cast() }
    }

    unsafe fn read(&self, file: File, out: *mut c_void, bytes: c_int, at: i64) -> c_int {
        let Some(read) = self.original.xRead else {
            return ffi::SQLITE_IOERR_READ;
        };
        // SAFETY: the caller has room for `bytes` at `out`.
        unsafe { read(file, out, bytes, at) }
    }

    unsafe fn write(&self, file: File, bytes: &[u8], at: i64) -> c_int {
        let Some(write) = self.original.xWrite else {
            return ffi::SQLITE_IOERR_WRITE;
        };
        // SAFETY: the file's own method, on a slice.
        unsafe { write(file, bytes.as_ptr().cast(), length(bytes.len()), at) }
    }

    /// Whether to verify a read of this many `bytes` that has returned `code`. A short read is verified
    /// too, because SQLite fills what is beyond the end of a file with zeros.
    fn verifies(&self, bytes: c_int, code: c_int) -> bool {
        [ffi::SQLITE_OK, ffi::SQLITE_IOERR_SHORT_READ].contains(&code)
            && bytes == length(PAGE_BYTES)
            && self.on_mismatch.get() != OnMismatch::Ignore
            && !self.is_in_checkpoint.get()
    }

    /// Verifies a page that was read. Returns the result code that SQLite gets for the read.
    fn verify(&self, number: u32, page: &Page, place: Place) -> c_int {
        if page_checksum::is_intact(number, page) {
            return ffi::SQLITE_OK;
        }
        if self.on_mismatch.get() == OnMismatch::Fail {
            FAILED_PAGE.set(Some(number));
            return ffi::SQLITE_IOERR_DATA;
        }
        // Keep the first mismatch. If the page changes during a check, only its first content has gone
        // through the whole check.
        self.mismatches
            .borrow_mut()
            .entry(place)
            .or_insert_with(|| {
                let mut sealed = *page;
                page_checksum::seal_in_frame(number, &mut sealed);
                std::array::from_fn(|at| sealed[CHECKSUM_AT + at])
            });
        ffi::SQLITE_OK
    }
}

unsafe fn find_wrapper<'f>(file: File) -> Option<&'f Wrapper> {
    // SAFETY: only `file_control` knows this operation, and it takes no argument.
    unsafe {
        let control = (*file).pMethods.as_ref()?.xFileControl?;
        let response = control(file, FCNTL_WRAPPER, std::ptr::null_mut());
        (response == ffi::SQLITE_OK).then(|| Wrapper::of(file))
    }
}

/// Wraps `file`, unless it has a wrapper. `None` if it is not open.
unsafe fn wrap<'f>(
    file: File,
    database: File,
    replace: fn(&mut ffi::sqlite3_io_methods),
) -> Option<&'f Wrapper> {
    // SAFETY: a file's table of methods lasts until the file is closed, and `close` frees the wrapper.
    unsafe {
        if let Some(wrapper) = find_wrapper(file) {
            return Some(wrapper);
        }
        let original = (*file).pMethods.as_ref()?;
        let mut methods = *original;
        methods.xClose = Some(close);
        methods.xFileControl = Some(file_control);
        replace(&mut methods);
        let wrapper = Box::new(Wrapper {
            methods,
            original,
            database,
            on_mismatch: Cell::new(OnMismatch::Ignore),
            mismatches: RefCell::default(),
            is_in_checkpoint: Cell::default(),
            last_frame: Cell::default(),
            last_page: RefCell::default(),
        });
        (*file).pMethods = Box::into_raw(wrapper).cast();
        Some(Wrapper::of(file))
    }
}

/// Reads the first page of `file`, without verifying it. Bytes that cannot be read are zeros.
unsafe fn first_page(file: File) -> Page {
    let mut page = [0; PAGE_BYTES];
    // SAFETY: the file's own method, on a buffer of that length.
    unsafe {
        if let Some(read) = (*file).pMethods.as_ref().and_then(|methods| methods.xRead) {
            read(file, page.as_mut_ptr().cast(), length(PAGE_BYTES), 0);
        }
    }
    page
}

fn page_at(offset: i64) -> u32 {
    u32::try_from(offset / PAGE_BYTES as i64 + 1).unwrap_or(u32::MAX)
}

unsafe extern "C" fn close(file: File) -> c_int {
    // SAFETY: `wrap` has made this box, and SQLite closes a file once.
    unsafe {
        let original = Box::<Wrapper>::from_raw((*file).pMethods.cast_mut().cast()).original;
        (*file).pMethods = original;
        original.xClose.map_or(ffi::SQLITE_OK, |close| close(file))
    }
}

unsafe extern "C" fn file_control(file: File, operation: c_int, argument: *mut c_void) -> c_int {
    // SAFETY: only a wrapped file has this method. The arguments are passed on unchanged.
    unsafe {
        let wrapper = Wrapper::of(file);
        match operation {
            FCNTL_WRAPPER => return ffi::SQLITE_OK,
            ffi::SQLITE_FCNTL_CKPT_START => wrapper.is_in_checkpoint.set(true),
            ffi::SQLITE_FCNTL_CKPT_DONE => wrapper.is_in_checkpoint.set(false),
            _ => {}
        }
        let control = wrapper.original.xFileControl;
        control.map_or(ffi::SQLITE_NOTFOUND, |control| {
            control(file, operation, argument)
        })
    }
}

/// Turns off partial page reads while reads are verified. SQLite would otherwise read only a part of each
/// overflow page, and a part cannot be verified.
unsafe extern "C" fn device_characteristics(file: File) -> c_int {
    // SAFETY: only a wrapped file has this method.
    unsafe {
        let wrapper = Wrapper::of(file);
        let characteristics = wrapper.original.xDeviceCharacteristics;
        let flags = characteristics.map_or(0, |characteristics| characteristics(file));
        if wrapper.on_mismatch.get() == OnMismatch::Ignore {
            return flags;
        }
        flags & !ffi::SQLITE_IOCAP_SUBPAGE_READ
    }
}

unsafe extern "C" fn read_page(file: File, out: *mut c_void, bytes: c_int, at: i64) -> c_int {
    // SAFETY: only a wrapped file has this method. A read that is verified has filled a whole page.
    unsafe {
        let wrapper = Wrapper::of(file);
        let code = wrapper.read(file, out, bytes, at);
        if !wrapper.verifies(bytes, code) {
            return code;
        }
        wrapper.verify(page_at(at), &*out.cast(), Place::Database(at))
    }
}

unsafe extern "C" fn read_frame(file: File, out: *mut c_void, bytes: c_int, at: i64) -> c_int {
    // SAFETY: as in `read_page`. The database was wrapped first, and is still open.
    unsafe {
        let wrapper = Wrapper::of(file);
        let code = wrapper.read(file, out, bytes, at);
        let database = Wrapper::of(wrapper.database);
        if !database.verifies(bytes, code) {
            return code;
        }
        match page_in_frame(wrapper.database, at) {
            Some(number) => database.verify(number, &*out.cast(), Place::Wal(at)),
            None => ffi::SQLITE_IOERR_SHMMAP,
        }
    }
}

/// The number of the page that SQLite expects at `offset` of the write-ahead log, according to the log's
/// index. The frame's header is not used for this: it would take another read, and a frame that is left
/// over from an earlier log would match its own header.
unsafe fn page_in_frame(database: File, offset: i64) -> Option<u32> {
    let frame = (offset - WAL_HEADER_BYTES) / (FRAME_HEADER_BYTES + PAGE_BYTES as i64);
    let slot = NUMBERS_IN_HEADER + frame;
    let region = c_int::try_from(slot / NUMBERS_PER_REGION).ok()?;
    let slot = usize::try_from(slot % NUMBERS_PER_REGION).ok()?;
    let mut mapped = std::ptr::null_mut();
    // SAFETY: the slot lies in the region, which stays mapped while the database is open. SQLite has just
    // found the frame there, and its lock keeps the slot from changing.
    unsafe {
        let map = (*database).pMethods.as_ref()?.xShmMap?;
        map(database, region, REGION_BYTES, 0, &raw mut mapped);
        Some(
            NonNull::new(mapped)?
                .cast::<u32>()
                .add(slot)
                .read_volatile(),
        )
    }
}

unsafe extern "C" fn write_page(file: File, from: *const c_void, bytes: c_int, at: i64) -> c_int {
    // SAFETY: only a wrapped file has this method, and SQLite passes so many bytes.
    unsafe {
        let wrapper = Wrapper::of(file);
        let bytes = std::slice::from_raw_parts(from.cast::<u8>(), bytes.unsigned_abs() as usize);
        if !wrapper.is_in_checkpoint.get()
            && let Ok(mut page) = Page::try_from(bytes)
        {
            page_checksum::seal(page_at(at), &mut page);
            return wrapper.write(file, &page, at);
        }
        wrapper.write(file, bytes, at)
    }
}

/// Writes to the write-ahead log, and gives each page its checksum, which depends on the page's number.
///
/// SQLite writes the page of a new frame, and right after it the frame's header, which has the page's
/// number. So such a page is held back until its header arrives. But a transaction may also overwrite the
/// page of one of its earlier frames, and no header follows then. So a page that is not beyond the last
/// frame is written at once, with the number that is in the file, and is written again if a header does
/// follow.
///
/// The two writes keep their order, so that a kill never leaves a new header before an old page.
unsafe extern "C" fn write_frame(file: File, from: *const c_void, bytes: c_int, at: i64) -> c_int {
    // SAFETY: only a wrapped file has this method, and SQLite passes so many bytes.
    unsafe {
        let wrapper = Wrapper::of(file);
        let is_header = i64::from(bytes) == FRAME_HEADER_BYTES;
        let bytes = std::slice::from_raw_parts(from.cast::<u8>(), bytes.unsigned_abs() as usize);
        let write_sealed = |number, page: &mut Page, at| {
            page_checksum::seal_in_frame(u32::from_be_bytes(number), page);
            wrapper.write(file, page, at)
        };
        let mut last_page = wrapper.last_page.borrow_mut();
        if let Ok(page) = <&Page>::try_from(bytes) {
            let frame = at - FRAME_HEADER_BYTES;
            let (_, page) = last_page.insert((frame, *page));
            if frame > wrapper.last_frame.get() {
                return ffi::SQLITE_OK;
            }
            let mut number = [0_u8; 4];
            return match wrapper.read(file, number.as_mut_ptr().cast(), 4, frame) {
                ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ => write_sealed(number, page, at),
                code => code,
            };
        }
        if is_header && let Some(number) = bytes.first_chunk() {
            wrapper.last_frame.set(at);
            let code = match &mut *last_page {
                Some((frame, page)) if *frame == at => {
                    write_sealed(*number, page, at + FRAME_HEADER_BYTES)
                }
                _ => ffi::SQLITE_OK,
            };
            *last_page = None;
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        wrapper.write(file, bytes, at)
    }
}
