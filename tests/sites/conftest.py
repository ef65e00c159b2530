import pytest

from tests.support import digits_of_sites


@pytest.fixture(scope="session")
def digits(tmp_path_factory):
    """Returns a function of site names, such as "abc", that gives a folder with their images."""

    def folder_of(names):
        folder = tmp_path_factory.mktemp("digits")
        digits_of_sites.write(folder, names)
        return folder

    return folder_of
