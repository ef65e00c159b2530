"""Ordinary PyTorch, and the comparison that refuses the rest. CI runs this file with PyTorch."""

import copy
import random
import subprocess
import sys

import jax
import numpy as np
import pytest

import ccl_jax

torch = pytest.importorskip("torch")
pytest.importorskip("torchax")
nn, functional, rnn = torch.nn, torch.nn.functional, torch.nn.utils.rnn

KEY = jax.random.key(0)
RNG = np.random.default_rng(0)
VECTORS, SEQUENCES, IMAGES = (
    RNG.normal(size=shape).astype(np.float32) for shape in ((4, 6), (4, 5, 6), (4, 4, 7, 7))
)
TOKENS = np.array([[1, 2, 3, 4, 5], [6, 7, 1, 0, 0], [8, 8, 0, 0, 0], [3, 1, 4, 1, 0]])
MASK = torch.tensor([1.0, 0, 1, 0, 1, 1])


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


class Net(nn.Module):
    """Scales floats by a parameter, so that the gradient of `function(self, x)` is compared too."""

    def __init__(self, function, **parts):
        super().__init__()
        self.function = function
        self.scale = nn.Parameter(torch.tensor(1.3))
        for name, part in parts.items():
            if torch.is_tensor(part):
                self.register_buffer(name, part)
            else:
                setattr(self, name, part)

    def forward(self, x):
        return self.function(self, self.scale * x if x.dtype.is_floating_point else x)


def of_layer(layer):
    return Net(lambda self, x: self.layer(x), layer=layer)


def of_function(function):
    return Net(lambda self, x: function(x))


def check(module, inputs):
    ccl_jax.from_torch(module)[0].check(inputs)


def assert_gradients_match(module, inputs):
    """A comparison of its own, so that these tests do not rely on `check`."""
    model, params, state = ccl_jax.from_torch(module)
    model.check(inputs)

    def loss(params):
        outputs, _ = model.train(params, state, inputs, KEY)
        return sum(jax.numpy.sin(x).sum() for x in jax.tree.leaves(outputs))

    ours, gradients = jax.jit(jax.value_and_grad(ccl_jax.with_fast_convolutions(loss)))(params)
    theirs = sum(x.sin().sum() for x in jax.tree.leaves(module(torch.tensor(inputs))))
    theirs.backward()
    assert ours == pytest.approx(theirs.item(), abs=1e-4, rel=1e-4)
    for name, parameter in module.named_parameters():
        expected = 0 if parameter.grad is None else parameter.grad.numpy()
        np.testing.assert_allclose(gradients[name], expected, atol=2e-4, rtol=1e-3, err_msg=name)


def encoder():
    return nn.TransformerEncoder(nn.TransformerEncoderLayer(6, 2, 8, 0.0, batch_first=True), 1)


def packed(after, **padding):
    def forward(self, x):
        lengths = (x > 0).sum(1).cpu()
        sequence = rnn.pack_padded_sequence(self.embedding(x), lengths, True, enforce_sorted=False)
        outputs, (hidden, _) = self.lstm(sequence)
        return after(*rnn.pad_packed_sequence(outputs, True, **padding)), hidden

    lstm = nn.LSTM(6, 3, 2, batch_first=True, bidirectional=True)
    return Net(forward, embedding=nn.Embedding(9, 6, padding_idx=0), lstm=lstm)


class Clipped(torch.autograd.Function):
    @staticmethod
    def forward(context, x, factor):
        context.factor = factor
        context.save_for_backward(x)
        return x.sign()

    @staticmethod
    def backward(context, gradient):
        return context.factor * gradient * (context.saved_tensors[0].abs() < 1), None


clipped = Clipped.apply


class Collecting(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 3)
        self.linear.register_forward_hook(lambda _, __, y: setattr(self, "kept", y))

    def forward(self, x):
        self.linear(x)
        return 2 * self.kept


def with_hooks():
    layer = nn.Linear(6, 3)
    layer.weight.register_hook(lambda gradient: gradient * MASK)
    layer.register_full_backward_pre_hook(lambda _, outputs: (2 * outputs[0],))
    layer.register_full_backward_hook(lambda _, inputs, outputs: (inputs[0] * outputs[0].sum(),))
    return Net(lambda self, x: self.layer(x) + self.layer(x * x), layer=layer)


def hooked(x):
    if x.requires_grad:
        x.register_hook(lambda gradient: gradient * (x > 0))
    return x.tanh()


def centred(self, x):
    self.mean.data.copy_(x.mean(0))
    self.mean.data.mul_(0.5).add_(1)
    return x - self.mean


def causal(self, x):
    return self.encoder(x, nn.Transformer.generate_square_subsequent_mask(5).to(x.device))


def convolutional():
    """Crosses every operation that keeps images channels last."""

    def forward(self, x):
        x = functional.max_pool2d(self.norm(self.first(x)).relu_(), 3, 1, 1)
        x = torch.cat([x, functional.pad(x[:, :2, ::2, ::2], (1, 2, 2, 1))], 1)
        groups = x.reshape(len(x), 2, 4, 7, 7)
        x = (groups / (1 + groups.var((2, 3, 4), keepdim=True))).reshape(x.shape)
        return self.wide(functional.avg_pool2d(functional.relu6(self.groups(x)), 3)).mean((2, 3))

    layers = {"first": nn.Conv2d(4, 6, 3, 1, 1, bias=False), "wide": nn.Conv2d(8, 32, 2)}
    return Net(forward, norm=nn.BatchNorm2d(6), groups=nn.GroupNorm(2, 8), **layers)


DETERMINISTIC = {
    "devices": (
        VECTORS,
        lambda: of_function(lambda x: x.to("cpu") * MASK.to(x.device) + torch.Tensor([2.0])),
    ),
    "packed": (TOKENS, lambda: packed(lambda steps, lengths: steps.sum(1) / lengths[:, None])),
    "total_length": (TOKENS[1:], lambda: packed(lambda steps, _: steps, total_length=5)),
    "gru": (SEQUENCES, lambda: of_layer(nn.GRU(6, 3, 2, bidirectional=True))),
    "rnn": (SEQUENCES, lambda: of_layer(nn.RNN(6, 3, bias=False))),
    "causal_mask": (SEQUENCES, lambda: Net(causal, encoder=encoder())),
    "closure": (VECTORS, lambda: of_layer(Collecting())),
    "function": (VECTORS, lambda: of_function(lambda x: x * clipped(x, -0.5))),
    "layer_hooks": (VECTORS, with_hooks),
    "activation_hook": (VECTORS, lambda: of_function(hooked)),
    "data": (VECTORS, lambda: Net(centred, mean=torch.zeros(6))),
    "bag": (TOKENS, lambda: of_layer(nn.EmbeddingBag(9, 3, padding_idx=0))),
    "bag_max": (TOKENS[:1], lambda: of_layer(nn.EmbeddingBag(9, 3, mode="max"))),
    "adaptive_max": (IMAGES, lambda: of_layer(nn.AdaptiveMaxPool2d((3, 2)))),
    "zero_norm": (VECTORS, lambda: of_function(lambda x: (x - x).norm(dim=1) + x.norm())),
    "distances": (VECTORS, lambda: of_function(lambda x: torch.cdist(x, x))),
    "cosine": (VECTORS, lambda: of_function(lambda x: torch.cosine_similarity(x, x.flip(0)))),
    "cumulative": (VECTORS, lambda: of_layer(nn.BatchNorm1d(6, momentum=None))),
    "instance": (
        IMAGES,
        lambda: of_layer(nn.InstanceNorm2d(4, affine=True, track_running_stats=True)),
    ),
    "convolutional": (IMAGES, convolutional),
    "signal": (SEQUENCES, lambda: of_layer(nn.Conv1d(5, 3, 3, 2, 1))),
    "dilated": (IMAGES, lambda: of_layer(nn.Conv2d(4, 2, 3, 2, 2, dilation=2))),
    "transposed": (IMAGES, lambda: of_layer(nn.ConvTranspose2d(4, 2, 3, 2, 1, 1, groups=2))),
}


@pytest.mark.parametrize("name", DETERMINISTIC)
def test_ordinary_modules_have_the_gradients_of_pytorch(name):
    inputs, build = DETERMINISTIC[name]
    assert_gradients_match(build(), inputs)


@pytest.mark.parametrize(
    "draw",
    [
        lambda x: torch.distributions.Normal(x, 2 * x).rsample(),
        lambda x: x * torch.distributions.Beta(x.detach(), 3.0).sample(),
        lambda x: x * torch.empty_like(x).exponential_(2),
        lambda x: x * torch.bernoulli(x.detach() / 2),
        lambda x: x + torch.normal(1.0, 3.0, x.shape),
    ],
    ids=["rsample", "beta", "exponential", "bernoulli", "normal"],
)
def test_random_operations_pass_the_check_and_have_the_distribution_of_pytorch(draw):
    module, ones = of_function(draw), np.ones((4, 5000), np.float32)
    model, params, state = ccl_jax.from_torch(module)
    model.check(ones)
    ours, other = (model.train(params, state, ones, jax.random.key(k))[0] for k in (0, 1))
    theirs = module(torch.tensor(ones)).detach().numpy()
    assert np.any(ours != other)
    assert (ours.mean(), ours.std()) == pytest.approx((theirs.mean(), theirs.std()), rel=0.05)


@pytest.mark.parametrize(
    "name",
    ["relu", "relu6", "leaky_relu", "hardtanh", "hardswish", "hardsigmoid", "elu", "softshrink"],
)
def test_activations_have_the_gradient_of_pytorch_at_their_kinks(name):
    assert_same_at_kinks(getattr(functional, name))


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x.abs() + x.clamp(0, 1) + 2 * x.clamp_min(0) + 4 * x.clamp_max(3),
        lambda x: x.clone().clamp_(min=0) + torch.clamp(x, torch.zeros(9), torch.ones(9)),
        lambda x: functional.prelu(x, torch.tensor([0.3])) + torch.maximum(x, x.flip(1)),
        lambda x: x.max(0)[0] + 2 * x.amin(0) + x.max(),
        lambda x: x.std(0) + x[:, 4].norm() + x[:, 4].norm(p=1),
    ],
    ids=["clamp", "clamp_tensors", "prelu", "extremes", "spread"],
)
def test_functions_have_the_gradient_of_pytorch_at_ties(function):
    assert_same_at_kinks(function)


def assert_same_at_kinks(function):
    module = Net(lambda self, x: function(self.points))
    module.points = nn.Parameter(torch.tensor([[-6, -3, -1, -0.5, 0, 0.5, 1, 3, 6]] * 2))
    model, params, state = ccl_jax.from_torch(module)
    gradients = jax.grad(lambda params: model.evaluate(params, state, VECTORS).sum())(params)
    function(module.points).sum().backward()
    np.testing.assert_allclose(gradients["points"], module.points.grad, atol=1e-5)


def test_unused_layers_an_attribute_p_and_a_hook_on_the_head_are_accepted():
    module = Net(
        lambda self, x: self.head(x * self.p), head=nn.Linear(6, 2), unused=nn.Linear(2, 2)
    )
    module.p = nn.Parameter(torch.ones(6))
    module.head.register_full_backward_hook(lambda _, inputs, __: (-inputs[0],))
    model, params, state = ccl_jax.from_torch(module, head="head")
    init, _ = ccl_jax.make_train_step(model, ccl_jax.graphs.make("ring", 3), learning_rate=0.1)
    assert init(params, VECTORS, state).params.keys() == params.keys()


def test_a_recurrent_layer_is_one_loop_whatever_the_length():
    model, params, state = ccl_jax.from_torch(nn.LSTM(6, 3, 2, batch_first=True))
    programs = (
        str(jax.make_jaxpr(model.evaluate)(params, state, np.ones((2, steps, 6), np.float32)))
        for steps in (3, 80)
    )
    assert [program.count("dot_general") for program in programs] == [4, 4]


def test_a_wrong_output_is_refused_with_the_first_layer_that_differs():
    module = nn.Sequential(nn.Conv2d(4, 2, 1), nn.AvgPool2d(2, ceil_mode=True), nn.Conv2d(2, 2, 1))
    with pytest.raises(ValueError, match=r"output of the layer '1' \(AvgPool2d\)"):
        check(module, IMAGES)


def test_a_wrong_gradient_is_refused_by_init_even_behind_zeros():
    def hooked_too_late(self, x):
        y = x.tanh()
        x.register_hook(lambda gradient: -gradient)
        return y

    module = nn.Sequential(nn.Linear(6, 6), Net(hooked_too_late), nn.Linear(6, 2))
    nn.init.zeros_(module[2].weight)
    model, params, state = ccl_jax.from_torch(module)
    init, _ = ccl_jax.make_train_step(model, ccl_jax.graphs.make("ring", 3), learning_rate=0.1)
    with pytest.raises(ValueError, match=r"gradient that reaches the layer '1' \(Net\)"):
        init(params, np.zeros((1, 6), np.float32), state)


def test_statistics_in_a_plain_attribute_are_refused_in_evaluation_mode():
    def forward(self, x):
        if self.training:
            self.mean = x.detach().mean(0)
        return x - self.mean

    with pytest.raises(ValueError, match="in evaluation mode"):
        check(Net(forward, mean=0), VECTORS)


def test_a_value_that_is_kept_from_the_first_call_is_refused():
    def forward(self, x):
        if self.mean is None:
            self.mean = x.detach().mean(0)
        return x - self.mean

    with pytest.raises(ValueError, match="values that outlast a call"):
        check(Net(forward, mean=None), VECTORS)


def counting(self, x):
    self.calls += 1
    return x * (self.calls > 1000)


OUTSIDE = np.random.default_rng(0)


@pytest.mark.parametrize(
    ("forward", "message"),
    [
        (lambda self, x: x * (random.random() > 1e-9), "Python's random numbers"),
        (lambda self, x: x * np.random.beta(1, 1), "NumPy's random numbers"),
        (lambda self, x: x * OUTSIDE.random(), "gives another result in each call"),
        (counting, "changes the attribute 'calls'"),
    ],
)
def test_state_in_python_is_refused(forward, message):
    with pytest.raises(ValueError, match=message):
        check(Net(forward, calls=0), VECTORS)


@pytest.mark.parametrize("pool", [torch.mean, torch.amax, torch.amin])
def test_a_result_that_depends_on_the_longest_sequence_is_refused(pool):
    with pytest.raises(ValueError, match="Pass total_length"):
        check(packed(lambda steps, _: pool(steps, 1)), TOKENS)


def test_the_trainer_checks_the_model_of_a_task():
    model, params, state = ccl_jax.from_torch(Net(counting, calls=0))
    inputs = RNG.normal(size=(60, 6)).astype(np.float32)
    data = ccl_jax.tasks.TaskData((inputs, np.arange(60) % 6))
    ccl_jax.tasks.register("counting", model=model, params=params, model_state=state)(
        lambda _: data
    )
    with pytest.raises(ValueError, match="changes the attribute 'calls'"):
        ccl_jax.prepare(ccl_jax.Config(task="counting", agents=2, partition="iid"))


def test_the_check_leaves_the_module_and_its_random_numbers_alone():
    module = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Dropout())
    before, random_state = copy.deepcopy(module.state_dict()), torch.get_rng_state()
    check(module, jax.ShapeDtypeStruct((1, 6), np.float32))
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), random_state) and module[0].weight.grad is None


def test_pytorch_behaves_as_before_in_the_same_process():
    program = """
import numpy as np, torch, ccl_jax
def settings():
    return (
        torch._C._get_privateuse1_backend_name(), torch.accelerator.is_available(),
        torch.backends.mha.get_fastpath_enabled(), torch.distributions.Distribution._validate_args,
        "apply" in vars(torch.autograd.function._SingleLevelFunction), torch.ones(1).device,
    )
before = settings()
ccl_jax.from_torch(torch.nn.Linear(2, 2))[0].check(np.ones((1, 2), "f"))
assert settings() == before
assert len(list(torch.utils.data.DataLoader(torch.ones(4, 2), pin_memory=True))) == 4
"""
    subprocess.run([sys.executable, "-c", program], check=True)
