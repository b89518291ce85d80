"""Callbacks: hooks into a training, with Keras' names, that run on rank 0."""

from __future__ import annotations

import copy
import difflib
import inspect
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.comm import inside_job
from nnlo.errors import LauncherLost, NnloError, OptionsError, PeerLost, StrandedError, TrainingError
from nnlo.logs import LOG
from nnlo.model.inspect.uses import record_assignments, record_calls
from nnlo.model.step.modes import eval_mode
from nnlo.model.user_code import user_code
from nnlo.runtime.forks import EndForks
from nnlo.runtime.status import supervised_status
from nnlo.runtime.watchdog import Watchdog, watched
from nnlo.runtime.worker_info import ModelContext
from nnlo.storage.io.files import check_writable

Logs = dict[str, Any]

#: The hooks that are called around a validation.
_VALIDATION_HOOKS = ("on_test_begin", "on_test_end", "on_epoch_end", "on_epoch_begin")
#: The hooks that are called between two validations.
_STEP_HOOKS = ("on_train_batch_end", "on_steps_logged")
#: Endings of the names that Keras, Lightning and transformers give their hooks.
_HOOK_ENDINGS = ("_begin", "_start", "_end")


@dataclass(eq=False)
class _FormerManager:
    original: weakref.ref[Any]
    fallback: Any


class _ManagerLink:
    """The descriptor of `Callback.manager`, which leaves no reference cycle around the model after the training.

    A script may keep the manager, to train again, or only a callback, to read `callback.manager.model`. So after the
    training, a callback refers to its manager weakly, and falls back on a shallow copy that has no callbacks.
    """

    def __get__(self, callback: object, owner: type | None = None) -> Any:
        manager = None if callback is None else vars(callback).get("manager")
        if isinstance(manager, _FormerManager):
            return manager.original() or manager.fallback
        return manager

    def __set__(self, callback: object, manager: Any) -> None:
        vars(callback)["manager"] = manager

    def __delete__(self, callback: object) -> None:
        vars(callback).pop("manager", None)


def weaken_links(manager: Any) -> None:
    """Stop the callbacks of `manager` from keeping it alive. Call this when a training has ended."""
    if hasattr(manager, "__del__"):  # a subclass's, which would also run for the copy, and release what the two share
        return
    config = _copy_with(manager.job.config, callbacks=(), rules=())
    fallback = _copy_with(manager, callbacks=[], job=_copy_with(manager.job, config=config))
    for callback in manager.callbacks:
        link = inspect.getattr_static(type(callback), "manager", None)  # a subclass may have its own attribute
        if isinstance(link, _ManagerLink) and callback.manager is manager:
            vars(callback)["manager"] = _FormerManager(weakref.ref(manager), fallback)


def _copy_with(original: Any, **changes: Any) -> Any:
    """Return a shallow copy with `changes`. Unlike `dataclasses.replace`, this repeats no checks and warnings."""
    changed = copy.copy(original)
    vars(changed).update(changes)
    return changed


class Callback:
    """Base of all callbacks: subclass it and override what you need.

    All hooks run on rank 0. `self.manager` is set before `check` is called. `self.manager.stop_training = True` stops
    training at the next validation point; with split batches, at the one whose hooks training is waiting for. In
    `on_epoch_end` and `on_test_end`, `self.manager.model` has the weights that were just validated. It is in eval mode,
    except in `on_train_batch_end` and `on_steps_logged`, where it usually still has the weights of the last validation.
    An exception in a hook ends the job; its message names callback and hook.

    A hook may set `self.manager.lr`, change the `param_groups` of `self.manager.optimizer`, freeze or unfreeze
    parameters of `self.manager.model`, and set numbers and strings in the model, the loss and the step: all ranks
    follow. Any other change to these, or to the training data, ends the job.

    Keras' `on_train_batch_begin` and `on_test_batch_*` do not exist, since batches are computed on other ranks or
    another thread, nor does `on_predict_*`. `check`, `close`, `state_dict` and `load_state_dict` are not part of Keras.

    Example:
        >>> class HalveRate(nnlo.Callback):
        ...     def on_epoch_end(self, epoch, logs):
        ...         self.manager.lr /= 2
        >>> data = torch.randn(200, 8), torch.randint(2, (200,))
        >>> history = nnlo.fit(torch.nn.Linear(8, 2), data, lr=0.5, epochs=2, callbacks=[HalveRate()])
        >>> [epoch["lr"] for epoch in history["epochs"]]
        [0.5, 0.25]
    """

    manager: Any = _ManagerLink()
    #: Whether on_steps_logged, on_test_end and on_epoch_end are called again for all earlier entries when training
    #: resumes from a checkpoint: for callbacks that write a whole run to one file.
    retells = False
    #: Whether training waits for the hooks, since they may change it. None means yes for a class of your own.
    #: Set it to False in one that only watches, above all if it has on_train_batch_end: each update waits for that.
    changes_training: bool | None = None
    #: Whether a hook may stop training. Nodes of a graph then wait for rank 0 at each validation point.
    may_stop = True

    def check(self, measured: Collection[str]) -> None:
        """Called before training, to raise OptionsError for settings that cannot work.

        `measured` holds the names of the values in history entries, for example loss, acc, val_loss, val_acc.
        """

    def close(self) -> None:
        """Called after training to release files and other resources, even if training failed before any other hook."""

    def state_dict(self) -> dict[str, Any]:
        """The state of this callback to save in checkpoints: plain values and tensors."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the saved state when training resumes from a checkpoint; called after `on_train_begin`."""

    def on_train_begin(self, logs: Logs) -> None:
        """Called before the first update; `logs` is empty."""

    def on_train_end(self, logs: Logs) -> None:
        """Called after the last validation; `logs` is the last epoch's history entry."""

    def on_epoch_begin(self, epoch: int, logs: Logs) -> None:
        """Called when training reaches `epoch`, counted from 0; `logs` is empty."""

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        """Called once `epoch`, counted from 0, is validated; `logs` is its history entry, with any val_ metrics.

        If `changes_training` is False, updates of the next epoch may already have been applied.
        """

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        """Called after update number `batch`, counted from 0, is applied: up to thousands of times a second.

        `logs` holds samples (trained on so far), epoch (with a fraction), staleness (in steps), and the loss and
        metrics of the update.
        """

    def on_steps_logged(self, logs: Logs) -> None:
        """Called after every `log_every` updates, which do not wait for it; `logs` is the history's entry in steps."""

    def on_test_begin(self, logs: Logs) -> None:
        """Called when a validation begins; `logs` is empty."""

    def on_test_end(self, logs: Logs) -> None:
        """Called when a validation is done; `logs` is its entry in the history's validations."""


_HOOKS = [name for name in vars(Callback) if name.startswith("on_")]


class ModelView:
    """What a callback gets in the place of `viewed_model`, as Keras' `self.model`."""

    viewed_model: Any


@dataclass
class OlderWeights:
    """A model that gets the trained weights only for a validation, and what a callback can do about that."""

    model: nn.Module
    fix: str
    has_warned: bool = False


#: Set while this thread is in one of the `_STEP_HOOKS`.
_OLDER_WEIGHTS: ContextVar[OlderWeights | None] = ContextVar("nnlo older weights", default=None)


def warn_of_older_weights(model: nn.Module) -> None:
    """Warn, once in a training, if the calling hook finds older weights in `model` than training has reached."""
    older = _OLDER_WEIGHTS.get()
    if older is None or older.has_warned:
        return
    # By parameters, since the hook may pass a part of the model, or a wrapper around it.
    trained = {parameter for parameter in older.model.parameters() if parameter.requires_grad}
    if not trained.isdisjoint(model.parameters()):
        older.has_warned = True
        LOG.warning(
            "in on_train_batch_end and on_steps_logged, the model has older weights, from the last validation or "
            "the start: %s",
            older.fix,
        )


class CallbackList:
    """Calls the hooks of several callbacks; a hook that none of them overrides costs almost nothing.

    Raises OptionsError if one is not an instance of Callback.
    """

    def __init__(self, callbacks: Iterable[Callback] = ()) -> None:
        self.callbacks = list(callbacks)
        check_callbacks(self.callbacks)
        self._modes = _HookModes()
        #: None if the callbacks' model follows each update.
        self.older_weights: OlderWeights | None = None
        self.on_train_begin: Callable[[Logs], None] = self._chain("on_train_begin")
        self.on_train_end: Callable[[Logs], None] = self._chain("on_train_end")
        self.on_epoch_begin: Callable[[int, Logs], None] = self._chain("on_epoch_begin")
        self.on_epoch_end: Callable[[int, Logs], None] = self._chain("on_epoch_end")
        self.on_train_batch_end: Callable[[int, Logs], None] = self._chain("on_train_batch_end")
        self.on_steps_logged: Callable[[Logs], None] = self._chain("on_steps_logged")
        self.on_test_begin: Callable[[Logs], None] = self._chain("on_test_begin")
        self.on_test_end: Callable[[Logs], None] = self._chain("on_test_end")
        #: Whether any callback overrides `on_train_batch_end`; if not, its logs need not be computed.
        self.has_batch_hooks = any(_has_hook(callback, "on_train_batch_end") for callback in self.callbacks)

    def _chain(self, name: str) -> Callable[..., None]:
        """A function that calls the hook `name` of each callback that overrides it, in order."""
        hooks = [(callback, _wrap_hook(callback, name)) for callback in self.callbacks if _has_hook(callback, name)]
        follow_hook = self._modes.follow_hook
        this = weakref.ref(self)  # a reference cycle would keep the model after the training

        def call_hooks(*args: Any) -> None:
            for callback, hook in hooks:
                with follow_hook(_may_change_training(callback)) if _is_users(callback) else nullcontext():
                    hook(*args)

        def call_step_hooks(*args: Any) -> None:
            callbacks = this()
            token = _OLDER_WEIGHTS.set(callbacks.older_weights if callbacks else None)
            try:
                call_hooks(*args)
            finally:
                _OLDER_WEIGHTS.reset(token)

        return call_step_hooks if name in _STEP_HOOKS else call_hooks

    def lend(self, model: nn.Module, trains_on: bool = True) -> AbstractContextManager[None]:
        """A context in which the user's hooks find `model` in eval mode; see `_HookModes.lend`."""
        return self._modes.lend(model, trains_on) if any(map(_is_users, self.callbacks)) else nullcontext()

    @property
    def may_change_training(self) -> bool:
        """Whether any callback may change the optimizer or the model."""
        return any(map(_may_change_training, self.callbacks))

    @property
    def may_change_epochs(self) -> bool:
        """Whether any callback may change the optimizer or the model around a validation."""
        return self._has_any(_may_change_training, *_VALIDATION_HOOKS)

    @property
    def may_change_steps(self) -> bool:
        """Whether any callback may change the optimizer or the model after each update."""
        return self._has_any(_may_change_training, "on_train_batch_end")

    @property
    def may_read_step_rates(self) -> bool:
        """Whether any callback may look at the optimizer or the scheduler between two steps."""
        return self.may_change_steps or self._has_any(_may_save_optimizer, *_STEP_HOOKS)

    @property
    def may_change_result(self) -> bool:
        """Whether any callback may change the model after the training."""
        return self._has_any(lambda callback: _is_users(callback) or callback.changes_training, "on_train_end")

    @property
    def may_save_epochs(self) -> bool:
        """Whether any callback may save the optimizer's state around a validation."""
        return self._has_any(_may_save_optimizer, *_VALIDATION_HOOKS)

    @property
    def may_save_result(self) -> bool:
        """Whether any callback may save the optimizer's state after the training."""
        return self._has_any(_may_save_optimizer, "on_train_end")

    def _has_any(self, counts: Callable[[Callback], object], *hooks: str) -> bool:
        return any(_has_hook(callback, hook) for callback in filter(counts, self.callbacks) for hook in hooks)

    def set_manager(self, manager: Any) -> None:
        for callback in self.callbacks:
            callback.manager = manager

    def check(self, measured: Collection[str]) -> None:
        """Check all callbacks. Any exception from a user's own callback becomes an OptionsError too."""
        for callback in self.callbacks:
            with user_code(f"callback {type(callback).__name__}"):
                callback.check(measured)

    def close(self) -> None:
        """Close all callbacks, even if closing one of them fails."""
        with ExitStack() as stack:
            for callback in reversed(self.callbacks):
                stack.callback(_wrap_hook(callback, "close"))

    def replay_history(self, history: Mapping[str, Any]) -> None:
        """Call the hooks of all steps, validations and epochs of a history again, in the order of their samples."""
        events = [(kind, entry) for kind in ("steps", "validations", "epochs") for entry in history.get(kind, ())]
        for kind, entry in sorted(events, key=lambda event: event[1]["samples"]):
            if kind == "steps":
                self.on_steps_logged(entry)
            elif kind == "validations":
                self.on_test_end(entry)
            else:
                self.on_epoch_end(entry["epoch"] - 1, entry)


def _has_hook(callback: Callback, hook: str) -> bool:
    return getattr(getattr(callback, hook), "__func__", None) is not getattr(Callback, hook)


def _is_users(callback: Callback) -> bool:
    return not type(callback).__module__.startswith("nnlo.")


def _may_change_training(callback: Callback) -> bool:
    return _is_users(callback) if callback.changes_training is None else callback.changes_training


def _may_save_optimizer(callback: Callback) -> bool:
    """Of nnlo's own callbacks, only the one that runs those of Keras has this attribute."""
    return _is_users(callback) or getattr(callback, "may_save_optimizer", False)


def _wrap_hook(callback: Callback, hook: str) -> Callable[..., None]:
    """The hook, wrapped so that its exceptions name it and the callback.

    Errors of this library become TrainingErrors, since by then they are not usage errors any more. Under a
    supervisor or with --trial-timeout, the watchdog times the hook.
    """
    function = getattr(callback, hook)
    name = type(callback).__name__
    timer: Callable[[], AbstractContextManager[None]] = nullcontext
    if supervised_status() is not None or Watchdog.trial_limit is not None:
        timer = partial(watched, f"callback {name}, {hook}")

    def call(*args: Any) -> None:
        try:
            with ModelContext(lambda: None), inside_job(), timer(), EndForks():
                function(*args)
        except (PeerLost, StrandedError, LauncherLost):
            raise
        except NnloError as error:
            raise TrainingError(f"callback {name}, {hook}: {error}") from error
        except Exception as error:
            error.add_note(f"raised by callback {name}, {hook}")
            raise

    return call


def check_callbacks(callbacks: Iterable[object]) -> None:
    """Raises OptionsError for anything that is not an instance of Callback, or has a hook that is never called."""
    for callback in callbacks:
        if isinstance(callback, type) and issubclass(callback, Callback):
            raise OptionsError(f"callbacks: {callback.__name__} is a class: give an instance, {callback.__name__}()")
        if not isinstance(callback, Callback):
            raise OptionsError(
                f"callbacks: {type(callback).__name__} is not a callback: make it a subclass of nnlo.Callback"
            )
        for name in dir(callback):
            if not name.startswith("on_") or name in _HOOKS or not callable(getattr(callback, name, None)):
                continue
            if name.endswith(_HOOK_ENDINGS) or difflib.get_close_matches(name, _HOOKS, cutoff=0.85):
                closest = difflib.get_close_matches(name, _HOOKS, n=1, cutoff=0)[0]
                raise OptionsError(
                    f"callback {type(callback).__name__}: {name} would never be called: rename it, perhaps to "
                    f"{closest}; the hooks are {', '.join(_HOOKS)}"
                )


class _HookModes:
    """Gives the hooks between epochs the model in eval mode, whatever the hook before has done."""

    def __init__(self) -> None:
        self._model: nn.Module | None = None
        self._trained: dict[str, nn.Module] = {}  # the layers that will go on in training mode

    @contextmanager
    def lend(self, model: nn.Module, trains_on: bool) -> Iterator[None]:
        """Put the model in eval mode, and then restore each layer's mode. Without `trains_on`, hooks may set modes."""
        self._model = model
        self._trained = {name: layer for name, layer in model.named_modules() if trains_on and layer.training}
        try:
            with eval_mode(model):
                yield
        finally:
            self._model = None

    @contextmanager
    def follow_hook(self, may_change_training: bool) -> Iterator[None]:
        """The context of one hook. Raises TrainingError if the hook wants a layer to train in eval mode."""
        model = self._model
        if model is None:
            yield
            return
        # Watching takes a global hook, with which torch.export fails.
        with self._refuse_single_layers(model) if may_change_training and self._trained else nullcontext():
            yield
        if any(layer.training for layer in model.modules()):
            model.eval()

    @contextmanager
    def _refuse_single_layers(self, model: nn.Module) -> Iterator[None]:
        with record_calls() as called, record_assignments() as assigned:
            yield
        switched = {layer for layer in model.modules() if (id(layer), "training") in assigned}
        is_whole = model in switched or switched == set(model.modules()) - {model}  # the root may be a wrapper
        if not model.training and (is_whole or called):  # as for a prediction
            return
        for name, layer in self._trained.items():
            if not layer.training and layer in switched:
                raise TrainingError(
                    f"a callback has changed '{name}.training' of manager.model, which does not reach the workers: to "
                    "train with a layer in eval mode, override the model's train(), or set the mode in its forward"
                )


class OutputCallback(Callback):
    """Base of callbacks that write files, under the run's name in its output folder or elsewhere."""

    may_stop = False

    def reserve_output(self, ending: str) -> Path:
        """Reserve the run's file with `ending` for this callback. Raises OptionsError without an output folder."""
        files = self.manager.files
        if files is None:
            raise OptionsError(f"{type(self).__name__} has no place for its files: give the manager an output folder")
        path: Path = files.path_for(ending)
        self.reserve_path(path, f"--output {files.folder}", "give another --trial-name")
        return path

    def reserve_path(self, path: Path, subject: str, advice: str) -> None:
        """Reserve `path` for this callback.

        Args:
            subject: What an error message begins with, such as the flag.
            advice: What the message advises if the path exists.

        Raises:
            OptionsError: If it cannot be written, or has another writer.
        """
        check_writable(path.parent, [path], self.manager.overwrite, subject, advice)
        files = self.manager.files
        if files is not None:
            files.reserve(self, path)
