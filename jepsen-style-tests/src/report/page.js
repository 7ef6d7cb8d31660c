'use strict';
const copy = document.getElementById('copy');
copy.hidden = false;
copy.addEventListener('click', async () => {
  const command = document.getElementById('replay');
  try {
    await navigator.clipboard.writeText(command.textContent);
    copy.textContent = 'Copied';
  } catch {
    // The clipboard may be unavailable on file: URLs, so select the text instead.
    getSelection().selectAllChildren(command);
  }
});
const search = document.getElementById('search');
search?.addEventListener('input', () => {
  const query = search.value.toLowerCase();
  let lines = 0;
  for (const log of document.querySelectorAll('details.log')) {
    let matches = 0;
    for (const line of log.querySelectorAll('pre > span')) {
      line.hidden = query !== '' && !line.textContent.toLowerCase().includes(query);
      matches += line.hidden ? 0 : 1;
    }
    log.hidden = query !== '' && matches === 0;
    log.open = query !== '' && matches > 0;
    lines += matches;
  }
  document.getElementById('found').textContent = query === '' ? '' : `${lines} lines`;
});
