"""The registry with all built-in models in it."""

from ccl_jax.models._registry import MODELS, forward_bytes, make, register, shapes
from ccl_jax.models.lenet import LeNet5
from ccl_jax.models.mobilenet import MobileNetV2
from ccl_jax.models.resnet import cifar_resnet, imagenet_resnet
from ccl_jax.models.small_cnn import SmallCNN
from ccl_jax.models.vgg import VGG11

MODELS |= {
    "digits-cnn": SmallCNN,
    "lenet5": LeNet5,
    "mobilenetv2": MobileNetV2,
    "resnet8": cifar_resnet(8),
    "resnet20": cifar_resnet(20),
    "resnet18": imagenet_resnet(18),
    "resnet34": imagenet_resnet(34),
    "resnet50": imagenet_resnet(50),
    "vgg11": VGG11,
}
