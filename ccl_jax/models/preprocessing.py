"""The preprocessing of a model: every step from an image file to the input of its first layer."""

from typing import NamedTuple

from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.models.finetuning import Pixels

_LUMA = (0.299, 0.587, 0.114)  # ITU-R 601, as in Pillow.
_EQUAL = (1 / 3, 1 / 3, 1 / 3)


class Preprocessing(NamedTuple):
    """How an image becomes the input of a model, in the order of the fields.

    The steps up to `scale` run on the host and produce the pixels that `LoadedRun.predict` takes. The
    remaining steps run on the device.

    Attributes:
      shorter_side: The image is resized, keeping its aspect ratio, until its shorter side has this many
        pixels. The longer side is rounded down.
      interpolation: Pillow's filter for shrinking an image, "bilinear" or "box". Enlarging is bilinear.
      crop: Height and width of the centre crop.
      crop_rounding: How its offset is rounded: "half to even", as in torchvision and timm, or "down",
        as in transformers.
      channels: Number of channels of the cropped image: 3 for RGB, 1 for grey.
      grey_weights: Weights of red, green and blue if `channels` is 1.
      scale: The pixel value of white. Pixels are divided by it.
      input_size: Height and width that the model requires. A crop of another size is resized bilinearly.
      mean: Subtracted from each channel of the model. A grey image is repeated for an RGB model, and the
        channels of an RGB image are averaged for a grey model.
      std: Divides each channel of the model.
    """

    shorter_side: int
    interpolation: str
    crop: tuple[int, int]
    crop_rounding: str
    channels: int
    grey_weights: tuple[float, float, float]
    scale: float
    input_size: tuple[int, int]
    mean: tuple[float, ...]
    std: tuple[float, ...]

    @classmethod
    def of(cls, dataset: DatasetInfo, pixels: Pixels | None = None) -> "Preprocessing":
        """The preprocessing of a model trained on `dataset`; `pixels` belongs to a pretrained model."""
        height, width, channels = dataset.image_shape
        has_domains = " + " in dataset.name
        from ccl_jax.data import datasets  # The library does not load the datasets.

        from_files = has_domains or dataset.name.partition(":")[0] in datasets.sized()
        return cls(
            shorter_side=dataset.side,
            interpolation="bilinear" if from_files else "box",
            crop=(height, width),
            crop_rounding="down" if dataset.round_crop_down else "half to even",
            channels=channels,
            grey_weights=_EQUAL if has_domains else _LUMA,
            scale=dataset.scale,
            input_size=(pixels.side, pixels.side) if pixels else (height, width),
            mean=pixels.mean if pixels else dataset.mean,
            std=pixels.std if pixels else dataset.std,
        )

    def pillow_code(self, for_model_input: bool = False) -> str:
        """Python source that defines `prepare(image)`, using only Pillow and NumPy.

        The function takes a PIL image and returns a uint8 array `[*crop, channels]`. White is 255,
        whatever `scale` is.

        Args:
          for_model_input: Also convert to the model's size and channels, so that only the
            normalisation remains. The result is then a float32 array `[C, H, W]`, as PyTorch orders it.
        """
        side, (height, width) = self.shorter_side, self.crop
        resample = "Image.Resampling.BILINEAR"
        if self.interpolation == "box":
            resample = f"Image.Resampling.BOX if min(image.size) > {side} else {resample}"
        steps = [
            "image = ImageOps.exif_transpose(image)",
            'if image.mode.startswith(("I", "F")):  # 16-bit or floating-point pixels',
            '    white = 1 if image.mode == "F" else 65535',
            "    pixels = numpy.asarray(image, float) * (255 / white)",
            '    image = Image.fromarray(pixels.round().astype("uint8"))',
            'background = Image.new("RGBA", image.size, "white")',
            'image = Image.alpha_composite(background, image.convert("RGBA")).convert("RGB")',
        ]
        to_integer = "int" if self.crop_rounding == "down" else "round"
        resize_and_crop = [
            f"width, height = ({side} * length // min(image.size) for length in image.size)",
            f"image = image.resize((width, height), {resample})",
            f"left = {to_integer}((width - {side}) / 2){_plus(round((side - width) / 2))}",
            f"top = {to_integer}((height - {side}) / 2){_plus(round((side - height) / 2))}",
            f"image = image.crop((left, top, left + {width}, top + {height}))",
        ]
        if height != width:
            # Images that have the shape of the training images are used as they are.
            steps.append(f"if image.size != ({width}, {height}):")
            resize_and_crop = [f"    {step}" for step in resize_and_crop]
        steps += resize_and_crop
        steps.append("pixels = numpy.asarray(image)")
        if self.channels == 1:
            steps.append(
                f'pixels = (pixels @ {self.grey_weights}).round().astype("uint8")[..., None]'
            )
        if for_model_input:
            steps += self._model_input_steps()
        return (
            "import numpy\nfrom PIL import Image, ImageOps\n\n\ndef prepare(image):\n"
            '    """Resizes and crops a PIL image as in training."""\n'
            + "".join(f"    {step}\n" for step in [*steps, "return pixels"])
        )

    def _model_input_steps(self) -> list[str]:
        steps = ['pixels = pixels.transpose(2, 0, 1).astype("float32")']
        if self.channels == 1 and len(self.mean) > 1:
            steps.append(f"pixels = pixels.repeat({len(self.mean)}, axis=0)")
        if self.channels != 1 and len(self.mean) == 1:
            steps.append("pixels = pixels.mean(axis=0, keepdims=True)")
        if self.input_size != self.crop:
            height, width = self.input_size
            steps += [
                f"size, resample = ({width}, {height}), Image.Resampling.BILINEAR",
                "pixels = numpy.stack([Image.fromarray(x).resize(size, resample) for x in pixels])",
            ]
        return steps


def _plus(offset: int) -> str:
    return f" + {offset}" if offset else ""
