"""Counts the steps whose private gradient a site may have revealed.

Repeating such a step with new noise would spend its budget twice, so it is repeated without data. A
restarted site learns from its checkpoint and its neighbours how far its earlier process got.
"""


class ReleasedSteps:
    """The steps that a site has begun, in this process or in an earlier one.

    Args:
      is_known: False in a private run if an earlier process of this site has taken part.

    Attributes:
      last: The last step that may have been released, counted from 0.
      is_known: Whether `last` includes the steps of all earlier processes.
    """

    def __init__(self, is_known: bool) -> None:
        self.last = -1
        self.is_known = is_known

    def include(self, step: int) -> None:
        """Records that all steps up to this one may have been released."""
        self.last = max(self.last, step)

    def learn(self, step: int) -> None:
        """Records the neighbours' bound on the steps of all earlier processes."""
        self.include(step)
        self.is_known = True

    def release(self, step: int) -> bool:
        """Records that a step begins, and returns whether it is new, so that it may use data."""
        is_new = step > self.last
        self.include(step)
        return is_new
