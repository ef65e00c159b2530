"""Small folders of noisy colour photographs, for the commands for sites."""

import numpy as np
from PIL import Image

COLOURS = {"red": (140, 110, 110), "green": (110, 140, 110), "blue": (110, 110, 140)}


def photo(file, colour, rng):
    """Writes an 8 x 8 image whose tint is often closer to another class than to its own."""
    file.parent.mkdir(parents=True, exist_ok=True)
    pixels = rng.normal(rng.normal(COLOURS.get(colour, (128,) * 3), 18), 10, (8, 8, 3))
    Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(file)


def folders(root, counts):
    """Writes `counts[folder]` images into each folder, whose last level is the colour."""
    rng = np.random.default_rng(0)
    for folder, count in counts.items():
        for number in range(count):
            photo(root / folder / f"{number:03}.png", folder.rpartition("/")[2], rng)
    return root


def listed(root, header, rows, name="labels.csv"):
    """Writes one image for each row of cells, and the label file that lists them."""
    rng = np.random.default_rng(0)
    lines = [f"image,{header}"]
    for number, row in enumerate(rows):
        colour = next((cell for cell in row if cell in COLOURS), "")
        photo(root / "images" / f"{number:03}.png", colour, rng)
        lines.append(",".join([f"{number:03}.png", *row]))
    (root / name).write_text("\n".join(lines) + "\n")
    return root
