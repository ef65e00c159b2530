"""Code that the commands share, such as flags, presets and file formats. Nothing here is a command."""
