//! Recognises the names that Docker gives to containers without `--name`. Docker's API doesn't mark them.

/// The first words of those names. Docker has frozen the list.
const ADJECTIVES: &str = "\
    admiring adoring affectionate agitated amazing angry awesome beautiful blissful bold boring brave busy \
    charming clever compassionate competent condescending confident cool cranky crazy dazzling determined \
    distracted dreamy eager ecstatic elastic elated elegant eloquent epic exciting fervent festive flamboyant \
    focused friendly frosty funny gallant gifted goofy gracious great happy hardcore heuristic hopeful hungry \
    infallible inspiring intelligent interesting jolly jovial keen kind laughing loving lucid magical modest \
    musing mystifying naughty nervous nice nifty nostalgic objective optimistic peaceful pedantic pensive \
    practical priceless quirky quizzical recursing relaxed reverent romantic sad serene sharp silly sleepy stoic \
    strange stupefied suspicious sweet tender thirsty trusting unruffled upbeat vibrant vigilant vigorous wizardly \
    wonderful xenodochial youthful zealous zen";

/// Whether a container's name has the form of a generated name, which no later container will have on purpose.
pub(crate) fn is_generated(name: &str) -> bool {
    name.split_once('_').is_some_and(|(first, _)| ADJECTIVES.split(' ').any(|it| it == first))
}

#[test]
fn only_dockers_own_names_count_as_generated() {
    let names = ["zen_turing", "admiring_bell3", "my_db", "zen"];
    assert_eq!(names.map(is_generated), [true, true, false, false]);
}
