//! Sizes in the texts that people read.

/// A size in the largest unit that fits, such as `2.1 GiB`.
pub fn size(bytes: u64) -> String {
    let mut unit = "B";
    let mut shown = bytes;
    let mut rest = 0;
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if shown < 1024 {
            break;
        }
        rest = shown % 1024;
        shown /= 1024;
        unit = next;
    }
    match unit {
        "B" => format!("{shown} B"),
        _ => format!("{shown}.{} {unit}", rest * 10 / 1024),
    }
}
