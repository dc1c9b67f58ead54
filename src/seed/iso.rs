//! Writes a disk image with a few files in its root directory, as ISO 9660 (ECMA-119). Linux reads it from a CD drive and
//! from a USB stick, and shows the names in lower case and without `;1` (`isofs_name_translate` in fs/isofs/dir.c).
//! The numbers in the comments are sections of that standard.

const SECTOR_BYTES: usize = 2048;

/// The sectors before the primary descriptor are unused (6.2.1). The terminator follows it.
const DESCRIPTOR_SECTOR: usize = 16;
/// The path table in little-endian order. The one in big-endian order follows it.
const PATH_TABLE_SECTOR: usize = 18;
const ROOT_SECTOR: usize = 20;

/// The kernel reads ahead, which fails near the end of a CD. xorriso adds the same padding.
const PADDING_BYTES: usize = 300 << 10;

/// Encodes a number in both byte orders (7.3.3).
fn both_u32(value: usize) -> Vec<u8> {
    [(value as u32).to_le_bytes(), (value as u32).to_be_bytes()].concat()
}

/// Encodes a 16-bit number in both byte orders (7.2.3).
fn both_u16(value: usize) -> Vec<u8> {
    [(value as u16).to_le_bytes(), (value as u16).to_be_bytes()].concat()
}

/// The flags of a directory record (9.1.6).
const FILE: u8 = 0;
const DIRECTORY: u8 = 2;

/// Encodes a directory record (9.1), dated 1 January 1970.
fn directory_record(name: &[u8], sector: usize, bytes: usize, flags: u8) -> Vec<u8> {
    let mut record =
        [&[0, 0], &both_u32(sector)[..], &both_u32(bytes), &[70, 1, 1, 0, 0, 0, 0]].concat();
    record.extend([flags, 0, 0]);
    record.extend([&both_u16(1), &[name.len() as u8][..], name].concat());
    record.resize(record.len().next_multiple_of(2), 0);
    record[0] = record.len() as u8;
    record
}

/// Returns the image with these files, each a name and its content. The names have to be sorted, and their records have
/// to fit into one sector.
pub fn image(label: &str, files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut image = vec![0; (ROOT_SECTOR + 1) * SECTOR_BYTES];
    let root = |name| directory_record(&[name], ROOT_SECTOR, SECTOR_BYTES, DIRECTORY);
    let mut directory = [root(0), root(1)].concat();
    for (name, content) in files {
        let name =
            format!("{}{};1", name.to_ascii_uppercase(), if name.contains('.') { "" } else { "." });
        directory.extend(directory_record(
            name.as_bytes(),
            image.len() / SECTOR_BYTES,
            content.len(),
            FILE,
        ));
        image.extend(*content);
        image.resize(image.len().next_multiple_of(SECTOR_BYTES), 0);
    }
    image.resize(image.len() + PADDING_BYTES, 0);
    let sectors = image.len() / SECTOR_BYTES;
    let mut put = |sector: usize, offset: usize, bytes: &[u8]| {
        image[sector * SECTOR_BYTES + offset..][..bytes.len()].copy_from_slice(bytes);
    };
    // 9.4: the table has only the root, which is its own parent.
    let sector = ROOT_SECTOR as u32;
    let tables = PATH_TABLE_SECTOR as u32;
    let little = [&[1, 0], &sector.to_le_bytes()[..], &1_u16.to_le_bytes(), &[0, 0]].concat();
    let big = [&[1, 0], &sector.to_be_bytes()[..], &1_u16.to_be_bytes(), &[0, 0]].concat();
    // 8.4, by offsets from 0. The texts from 190 on are empty, and the four dates from 813 on are unspecified.
    for (offset, bytes) in [
        (0, b"\x01CD001\x01".to_vec()),
        (8, format!("{:32}{label:32}", "").into_bytes()),
        (80, both_u32(sectors)),
        (120, [both_u16(1), both_u16(1), both_u16(SECTOR_BYTES), both_u32(little.len())].concat()),
        (140, tables.to_le_bytes().to_vec()),
        (148, (tables + 1).to_be_bytes().to_vec()),
        (156, root(0)),
        (190, vec![b' '; 813 - 190]),
        (813, b"0000000000000000\0".repeat(4)),
        (881, vec![1]),
    ] {
        put(DESCRIPTOR_SECTOR, offset, &bytes);
    }
    put(DESCRIPTOR_SECTOR + 1, 0, b"\xffCD001\x01");
    put(PATH_TABLE_SECTOR, 0, &little);
    put(PATH_TABLE_SECTOR + 1, 0, &big);
    put(ROOT_SECTOR, 0, &directory);
    image
}
