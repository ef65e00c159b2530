"""`from_torch`, compared with PyTorch itself. CI runs this file in its environment with PyTorch."""

import copy
import gc
import subprocess
import sys
import weakref

import huggingface_hub
import jax
import numpy as np
import optax
import pytest

import ccl_jax

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
pytest.importorskip("torchax")
nn = torch.nn

KEY = jax.random.key(0)
X = np.random.default_rng(0).normal(size=(6, 4)).astype(np.float32)
# Padding on the right and on the left; in a causal model, the latter has queries without any key.
TEXT = {
    "input_ids": np.random.default_rng(0).integers(1, 50, (3, 7)),
    "attention_mask": np.array([[1] * 7, [1] * 4 + [0] * 3, [0] * 2 + [1] * 5]),
}
SIZES = {"vocab_size": 50, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
# The task, the settings of a tiny model, and a pretrained model.
ARCHITECTURES = {
    "gpt2": ("CAUSAL_LM", {"bos_token_id": 0, "eos_token_id": 0}, "distilbert/distilgpt2"),
    "llama": (
        "CAUSAL_LM",
        {"intermediate_size": 32, "num_key_value_heads": 1},
        "HuggingFaceTB/SmolLM2-135M-Instruct",
    ),
    "distilbert": ("SEQ_CLS", {"hidden_dim": 32}, "distilbert/distilbert-base-uncased"),
    "bert": ("SEQ_CLS", {"intermediate_size": 32}, "sentence-transformers/all-MiniLM-L6-v2"),
}


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


class Net(nn.Module):
    """A linear layer, whose `forward(self, x)` is given."""

    def __init__(self, forward):
        super().__init__()
        self.linear = nn.Linear(4, 4)
        self.register_buffer("count", torch.zeros(()), persistent=False)
        self.offset = torch.arange(4.0)
        self.function = forward

    def forward(self, *args, **kwargs):
        return self.function(self, *args, **kwargs)


def assert_close(ours, theirs, tolerance=1e-5):
    theirs = theirs.detach().numpy()
    np.testing.assert_allclose(ours, theirs, rtol=0, atol=tolerance * np.abs(theirs).max())


def assert_matches(module, inputs, tolerance=1e-5):
    """Compares the outputs, gradients and buffers of one forward pass in the module's own mode."""
    model, params, state = ccl_jax.from_torch(module)
    tensors = jax.tree.map(torch.tensor, inputs)
    expected = module(**tensors) if isinstance(inputs, dict) else module(tensors)
    expected = getattr(expected, "logits", expected)
    weights = torch.randn(expected.shape)
    (expected * weights).sum().backward()

    outputs, vjp, state = jax.vjp(
        lambda p: model.train(p, state, inputs, KEY), params, has_aux=True
    )
    assert_close(outputs, expected, tolerance)
    (grads,) = vjp(weights.numpy())
    assert grads.keys() == {name for name, x in module.named_parameters() if x.requires_grad}
    for name, grad in grads.items():
        assert_close(grad, module.get_parameter(name).grad, tolerance)
    for name, value in state.items():
        assert_close(value, module.get_buffer(name), tolerance)


def with_lora(architecture, pretrained=False):
    task, settings, name = ARCHITECTURES[architecture]
    auto = transformers.AutoModelForSequenceClassification
    if task == "CAUSAL_LM":
        auto = transformers.AutoModelForCausalLM
    if pretrained:
        if huggingface_hub.try_to_load_from_cache(name, "model.safetensors") is None:
            pytest.skip(f"{name} has not been downloaded")
        base = auto.from_pretrained(name, dtype=torch.float32, local_files_only=True)
    else:
        base = auto.from_config(
            transformers.AutoConfig.for_model(architecture, **SIZES, **settings)
        )
    # By default one factor is zero, and so is the other's gradient.
    lora = peft.LoraConfig(
        task_type=task,
        target_modules="all-linear",
        init_lora_weights=False,
        fan_in_fan_out=architecture == "gpt2",
    )
    return peft.get_peft_model(base, lora)


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_logits_and_gradients_of_transformers_with_lora(architecture):
    assert_matches(with_lora(architecture).eval(), TEXT, 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_logits_and_gradients_of_pretrained_models(architecture):
    assert_matches(with_lora(architecture, pretrained=True).eval(), TEXT, 1e-3)


def test_batch_norm_updates_its_statistics():
    module = nn.Sequential(nn.Conv2d(1, 3, 2, bias=False), nn.BatchNorm2d(3), nn.ReLU(inplace=True))
    assert_matches(module, X.reshape(2, 1, 3, 4))


@pytest.mark.parametrize("how", ["requires_grad", "trainable"])
def test_frozen_batch_norm_keeps_its_statistics(how):
    module = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    module[0].requires_grad_(how != "requires_grad")
    model, params, state = ccl_jax.from_torch(module)
    options = {"is_frozen": lambda path: path[0].startswith("0.")} if how == "trainable" else {}
    outputs, after = model.train(params, state, X, KEY, **options)
    assert_close(outputs, module.eval()(torch.tensor(X)))
    assert all(after[name] is state[name] for name in state)


def test_dropout_follows_the_key_and_the_mode():
    module = nn.Sequential(nn.PReLU(), nn.Dropout(0.25))
    model, params, state = ccl_jax.from_torch(module)
    ones = np.ones((100, 101), np.float32)
    train = jax.jit(lambda seed: model.train(params, state, ones, jax.random.key(seed))[0])
    np.testing.assert_allclose(np.unique(train(0)), [0, 4 / 3])
    assert np.mean(train(0) == 0) == pytest.approx(0.25, abs=0.02)
    assert np.mean((train(0) == 0) & (train(1) == 0)) == pytest.approx(0.25**2, abs=0.01)
    np.testing.assert_array_equal(model.evaluate(params, state, ones), ones)


def test_noise_without_a_device_is_not_a_constant():
    model, params, state = ccl_jax.from_torch(Net(lambda self, x: x + torch.randn(6, 4)))
    first, second = (model.train(params, state, X, jax.random.key(k))[0] for k in (0, 1))
    assert np.all(first != second)


def test_the_program_does_not_depend_on_the_seed_of_pytorch():
    """Resumed runs and real sites compare their programs, and each process has its own seed."""
    module, programs = nn.Sequential(nn.Linear(4, 2), nn.Dropout()), set()
    for seed in (1, 2):
        torch.manual_seed(seed)
        model, params, state = ccl_jax.from_torch(module)
        programs.add(str(jax.make_jaxpr(model.train)(params, state, X, KEY)))
    assert len(programs) == 1


def test_no_grad_and_plain_tensors():
    def forward(self, x):
        with torch.no_grad():
            target = self.linear(x).tanh()
        return self.linear(x) * target + self.offset + torch.arange(4)

    assert_matches(Net(forward), X)


@pytest.mark.parametrize(
    "function",
    [
        lambda y: y * y[:, :1].detach(),
        lambda y: y * y.data,
        lambda y: y * torch.no_grad(lambda: y[:, 1:])()[:, :1],
        lambda y: y.type_as(torch.ones(1, dtype=torch.int32)) + y,
        lambda y: y.view(-1).mul_(2).view(4, 6).t().add_(1),
        lambda y: torch.cat([half.sigmoid_() for half in y.unsafe_chunk(2)]),  # As in an LSTM.
    ],
    ids=["detach", "data", "no_grad", "type_as", "in_place", "chunks"],
)
def test_operations_on_views_and_copies(function):
    assert_matches(Net(lambda self, x: function(self.linear(x))), X)


def test_the_module_is_neither_modified_nor_referenced():
    module = nn.Sequential(nn.Linear(4, 3).requires_grad_(False), nn.Dropout(), nn.Linear(3, 2))
    original = copy.deepcopy(module).eval()
    model, params, state = ccl_jax.from_torch(module, head="2")
    module[0].weight.zero_()
    features, logits = model.evaluate(params, state, (X,))
    assert_close(features, original[0](torch.tensor(X)))
    assert_close(logits, original(torch.tensor(X)))
    assert module.training and torch.equal(module[2].weight, original[2].weight)
    weight = weakref.ref(module[0].weight)
    del module
    gc.collect()
    assert weight() is None


@pytest.mark.parametrize(
    ("forward", "message"),
    [
        (lambda self, x: x if x.sum() > 0 else -x, r"Net cannot run in JAX at .*models.py:\d+"),
        (lambda self, x: torch.special.airy_ai(x), "airy_ai"),
        (lambda self, x: (x.view(-1).mul_(2), x), "in-place change to its view"),
        (lambda self, x: (x.view(-1).mul_(2), x[0] + 1), "in-place change to its view"),
        (lambda self, x: (x[:2].view(-1).mul_(2), x), "in-place change to its view"),
        (lambda self, x: (x.t(), x.view(-1).mul_(2))[0], "in-place change to its view"),
        (lambda self, x: x + self.count.add_(1), "modifies 'count'"),
    ],
)
def test_unsupported_operations_are_refused(forward, message):
    model, params, state = ccl_jax.from_torch(Net(forward))
    with pytest.raises(ValueError, match=message):
        jax.eval_shape(model.train, params, state, X, KEY)


def test_bad_arguments():
    with pytest.raises(ValueError, match="from_torch got a type"):
        ccl_jax.from_torch(nn.Linear)
    with pytest.raises(ValueError, match="no layer 'fc'"):
        ccl_jax.from_torch(nn.Linear(2, 2), head="fc")
    model, params, state = ccl_jax.from_torch(Net(lambda self, x: x), head="linear")
    with pytest.raises(ValueError, match="does not call its layer 'linear'"):
        model.evaluate(params, state, X)
    with pytest.raises(ValueError, match="No parameter requires gradients"):
        ccl_jax.from_torch(nn.Linear(2, 2).requires_grad_(False))
    with pytest.raises(ValueError, match="from_torch"):
        ccl_jax.make_train_step(nn.Linear(2, 2), ccl_jax.graphs.make("ring", 3), optax.sgd(0.1))


def test_a_step_with_ccl_and_dropout_trains_the_adapter():
    module = with_lora("bert").train()
    model, params, state = ccl_jax.from_torch(module, head="base_model.model.classifier")
    ring = ccl_jax.graphs.make("ring", 3)
    init, step = ccl_jax.make_train_step(model, ring, optax.sgd(0.1), lambda_m=0.1, lambda_d=0.1)
    batch = ccl_jax.replicate((TEXT, np.array([0, 1, 1])), 3)
    after, _ = jax.jit(step)(init(params, TEXT, state), batch)
    for name, value in after.params.items():
        # The agents have the same data, but their own dropout.
        assert np.isfinite(value).all() and np.any(value[0] != value[1]), name


def test_a_module_left_in_evaluation_mode_is_reported():
    model, params, state = ccl_jax.from_torch(nn.Sequential(nn.Dropout(), nn.Linear(4, 2)).eval())
    with pytest.warns(UserWarning, match=r"call module.train\(\) first"):
        init, _ = ccl_jax.make_train_step(model, ccl_jax.graphs.make("ring", 3), optax.sgd(0.1))
        init(params, X, state)


def test_a_private_step_clips_the_gradient_of_each_example():
    pytest.importorskip("dp_accounting")
    module, labels, clip = with_lora("bert").eval(), np.array([0, 1, 1]), 1e-3
    model, params, state = ccl_jax.from_torch(module)
    expected = dict.fromkeys(params, 0)
    for row, label in enumerate(torch.tensor(labels)):
        logits = module(**{name: torch.tensor(x[None, row]) for name, x in TEXT.items()}).logits
        loss = nn.functional.cross_entropy(logits[0], label)
        grads = torch.autograd.grad(loss, [module.get_parameter(name) for name in params])
        norm = torch.cat([grad.flatten() for grad in grads]).norm()
        expected = {
            k: expected[k] + g * clip / norm / 3 for k, g in zip(params, grads, strict=True)
        }

    mechanism = ccl_jax.privacy.Mechanism(noise_multiplier=0.0, steps=1, dataset_size=3, clip=clip)
    ring, rate = ccl_jax.graphs.make("ring", 3), 1e6
    with pytest.warns(UserWarning, match="evaluation mode"):
        init, step = ccl_jax.make_train_step(model, ring, optax.sgd(rate), privacy=mechanism)
        before = init(params, TEXT, state)
    batch = ccl_jax.replicate((TEXT, labels, np.ones(3, bool), np.arange(4, dtype=np.uint32)), 3)
    after, _ = jax.jit(step)(before, ccl_jax.privacy.PrivateBatch(*batch))
    for name in params:
        assert_close((params[name] - after.params[name][0]) / rate, expected[name], 1e-3)


def test_the_documented_way_to_copy_the_result_back():
    module = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Linear(3, 2))
    model, params, state = ccl_jax.from_torch(module)
    # The consensus of a sharded state lies on all devices, which `torch.from_dlpack` refuses.
    everywhere = jax.NamedSharding(jax.sharding.Mesh(np.array(jax.devices()), "agents"), jax.P())
    params, state = jax.device_put(jax.tree.map(lambda x: x + 1, (params, state)), everywhere)
    weights = jax.tree.map(lambda x: torch.tensor(np.asarray(x)), params | state)
    module.load_state_dict(weights, strict=False)
    assert_close(model.evaluate(params, state, X), module.eval()(torch.tensor(X)))


def test_importing_the_package_does_not_import_pytorch():
    code = "import sys, ccl_jax.runs, ccl_jax.tasks; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0
