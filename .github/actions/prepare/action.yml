name: Prepare the runner
description: Makes a hosted Ubuntu runner meet the requirements of all tests.

runs:
  using: composite
  steps:
    # Warnings are errors, and every release of Clippy adds some.
    - name: Select the Rust version
      shell: bash
      run: |
        rustup toolchain install 1.100.1 --profile minimal --component clippy,rustfmt
        rustup default 1.100.1
    - name: Select the Python version
      uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    # In a user namespace, root has no special access to the runner's home directory.
    - name: Allow tests in user namespaces
      shell: bash
      run: |
        sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
        chmod o+x "$HOME"
    # A runner guarantees only 14 GB.
    - name: Free disk space
      shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
