//! Headers as crashes, repairs and flipped bits leave them.

#![allow(clippy::unwrap_used)]
use super::*;

/// A header whose slots hold the given transactions, the flags as given.
fn header(flags: u8, transactions: [u64; 2]) -> Header {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..MAGIC.len()].copy_from_slice(&MAGIC);
    bytes[FLAGS_OFFSET] = flags;
    for (start, transaction) in SLOT_OFFSETS.into_iter().zip(transactions) {
        let slot = &mut bytes[start..start + SLOT_BYTES];
        slot[0] = 2;
        slot[TRANSACTION_ID_OFFSET..TRANSACTION_ID_OFFSET + 8]
            .copy_from_slice(&transaction.to_le_bytes());
        let checksum = xxh3_128(&slot[..CHECKSUM_OFFSET]).to_le_bytes();
        slot[CHECKSUM_OFFSET..].copy_from_slice(&checksum);
    }
    Header::parse(bytes, 4096).unwrap()
}

#[test]
fn the_flags_choose_the_current_commit() {
    assert_eq!(header(0, [7, 6]).commit().unwrap().transaction_id, 7);
    assert_eq!(
        header(PRIMARY_BIT, [6, 7]).commit().unwrap().transaction_id,
        7
    );
}

#[test]
fn a_clean_file_that_points_at_its_older_commit_is_corrupt() {
    let error = with_other_data(PRIMARY_BIT, [7, 6]).commit().unwrap_err();
    assert!(
        matches!(
            error,
            HeaderError::StalePrimary {
                primary: 6,
                secondary: 7
            }
        ),
        "{error}"
    );
}

#[test]
fn a_crash_between_commit_and_flag_leaves_the_newer_commit_current() {
    let recovered = header(RECOVERY_REQUIRED_BIT, [6, 7]).commit().unwrap();
    assert_eq!(recovered.transaction_id, 7);
}

#[test]
fn a_commit_in_two_phases_is_current_only_once_the_flag_says_so() {
    let flags = RECOVERY_REQUIRED_BIT | TWO_PHASE_COMMIT_BIT;
    assert_eq!(header(flags, [6, 7]).commit().unwrap().transaction_id, 6);
}

/// The header of [`header`] with other data in its second slot.
fn with_other_data(flags: u8, ids: [u64; 2]) -> Header {
    let mut header = header(flags, ids);
    let slot = &mut header.bytes[SLOT_OFFSETS[1]..SLOT_OFFSETS[1] + SLOT_BYTES];
    slot[HAS_ROOT_OFFSET] = 1;
    slot[ROOT_OFFSETS[0]..ROOT_OFFSETS[1]].fill(9);
    let checksum = xxh3_128(&slot[..CHECKSUM_OFFSET]).to_le_bytes();
    slot[CHECKSUM_OFFSET..].copy_from_slice(&checksum);
    header
}

#[test]
fn a_flag_that_hides_newer_data_is_not_trusted_in_two_phases_either() {
    for flags in [
        TWO_PHASE_COMMIT_BIT,
        RECOVERY_REQUIRED_BIT | TWO_PHASE_COMMIT_BIT,
    ] {
        let error = with_other_data(flags, [6, 7]).commit().unwrap_err();
        assert!(matches!(error, HeaderError::StalePrimary { .. }), "{error}");
    }
}

/// redb marks a file as intact before the commit that ends its repair.
#[test]
fn a_crash_in_a_repair_leaves_two_commits_of_the_same_data_or_one_that_it_went_back_by() {
    let commit = header(0, [6, 7]).commit().unwrap();
    assert_eq!(commit.transaction_id, 6);
    let mut went_back = with_other_data(0, [6, 7]);
    assert!(
        went_back.commit().is_err(),
        "format 2 closes a file like that"
    );
    went_back.bytes[SLOT_OFFSETS[0]] = 3;
    let slot = &mut went_back.bytes[SLOT_OFFSETS[0]..SLOT_OFFSETS[0] + SLOT_BYTES];
    let checksum = xxh3_128(&slot[..CHECKSUM_OFFSET]).to_le_bytes();
    slot[CHECKSUM_OFFSET..].copy_from_slice(&checksum);
    assert_eq!(went_back.commit().unwrap().transaction_id, 6);
}

#[test]
fn any_flipped_bit_of_the_current_slot_is_noticed() {
    let intact = header(0, [7, 6]);
    for bit in 0..SLOT_BYTES * 8 {
        let mut corrupt = intact.clone();
        corrupt.bytes[SLOT_OFFSETS[0] + bit / 8] ^= 1 << (bit % 8);
        let error = corrupt.commit().unwrap_err();
        assert!(
            matches!(error, HeaderError::SlotCorrupt(0)),
            "bit {bit}: {error}"
        );
    }
}

#[test]
fn a_file_that_ends_before_its_last_page_was_cut_short() {
    // A page before all, two regions of 1 and 8 pages, one of 1 and 3.
    let layout = [512, 1, 8, 2, 3].map(u32::to_le_bytes).concat();
    let of = |flags, version, length| {
        let mut header = header(flags, [7, 6]);
        header.bytes[LAYOUT_OFFSET..LAYOUT_OFFSET + layout.len()].copy_from_slice(&layout);
        header.bytes[SLOT_OFFSETS[0]] = version;
        header.length = length;
        header.check_length()
    };
    let whole = 512 * (1 + 2 * 9 + 4);
    for flags in [0, RECOVERY_REQUIRED_BIT] {
        of(flags, 2, whole).unwrap();
        of(flags, 2, whole + 512).unwrap();
        assert_eq!(
            of(flags, 2, whole - 1).unwrap_err().to_string(),
            format!(
                "it has {} bytes and should have {whole}, as if a copy of it had been cut short",
                whole - 1
            )
        );
    }
    assert!(of(0, 3, whole - 1).is_err());
    of(RECOVERY_REQUIRED_BIT, 3, whole - 512).unwrap();
    // redb refuses this, so a dry run and a repair must see it too.
    assert!(of(RECOVERY_REQUIRED_BIT, 3, whole - 1).is_err());
}

#[test]
fn the_fingerprint_ignores_the_flag_of_an_open_file_and_nothing_else() {
    let clean = header(0, [7, 6]);
    assert_eq!(
        clean.fingerprint(),
        header(RECOVERY_REQUIRED_BIT, [7, 6]).fingerprint()
    );
    assert_ne!(clean.fingerprint(), header(0, [8, 6]).fingerprint());
    assert_ne!(
        clean.fingerprint(),
        header(PRIMARY_BIT, [7, 6]).fingerprint()
    );
    let longer = Header::parse(clean.bytes, 8192).unwrap();
    assert_ne!(clean.fingerprint(), longer.fingerprint());
}

#[test]
fn redb_can_go_back_only_after_a_crash_in_a_commit_of_one_phase() {
    let fallback = |flags| Some(header(flags, [6, 7]).fallback()?.transaction_id);
    assert_eq!(fallback(RECOVERY_REQUIRED_BIT), Some(6));
    assert_eq!(fallback(RECOVERY_REQUIRED_BIT | TWO_PHASE_COMMIT_BIT), None);
    assert_eq!(fallback(0), None);
}

/// redb takes memory for each region of a file, whatever the disk holds of it.
#[test]
fn a_huge_sparse_file_with_only_a_header_is_refused() {
    let file = tempfile::tempfile().unwrap();
    let written = header(0, [7, 6]).bytes;
    file.write_all_at(&written, 0).unwrap();
    for (length, is_refused) in [(1 << 30, false), (1 << 36, true)] {
        file.set_len(length).unwrap();
        let read = Header::read(&file);
        let found = matches!(read, Err(HeaderError::Sparse { .. }));
        assert_eq!(found, is_refused, "{length}: {read:?}");
    }
}
